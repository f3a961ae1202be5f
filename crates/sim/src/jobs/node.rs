//! A node's real job queue, with simulated workers.
//!
//! A job is admitted when its upload starts, and queued when the upload ends. The queue then either rejects the job or
//! gives it its *turn*: the permission to run. After that, the job waits in a mailbox until a worker starts it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use image_cloud_client::api::client_core::ExchangeId;
use image_cloud_core::job_admission::JobAdmissionSettings;
use image_cloud_core::job_scheduler::Ticket;
use image_cloud_node::jobs::queue_state::JobQueueState;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::problem_details::ProblemDetails;
use image_cloud_protocol::time::MonotonicTime;

/// The size of each response in the queue's cache for repeated requests.
const CACHED_RESPONSE_BYTES: u64 = 1;

#[derive(Clone, Copy)]
pub(super) struct AdmittedJob {
    pub exchange: ExchangeId,
    pub cost: f64,
    pub admitted_at: MonotonicTime,
    pub queued_at: Option<MonotonicTime>,
}

/// The times in the queue and on the worker, or the reason for a rejection.
type JobResult = Result<(Duration, Duration), ProblemDetails>;

pub struct JobNode {
    /// The seconds for a job of cost 1.
    pub job_time: f64,
    /// The seconds by which each of the next jobs takes longer.
    pub delays: VecDeque<f64>,
    /// While this is set, no job finishes.
    pub is_stalled: bool,
    /// The time from a job's turn until a worker can start it, as on a busy computer.
    pub handoff: Duration,
    /// The queue caches responses for repeated requests. Simulated responses have no content, hence the `()`.
    pub queue: JobQueueState<()>,
    pub workers: u32,
    pub(super) jobs: BTreeMap<Ticket, AdmittedJob>,
    /// The jobs whose turn has come, each with the time from which a worker can start it.
    mailbox: VecDeque<(MonotonicTime, Ticket)>,
    running: BTreeMap<Ticket, RunningJob>,
}

#[derive(Clone, Copy)]
struct RunningJob {
    started_at: MonotonicTime,
    ends_at: MonotonicTime,
}

impl JobNode {
    pub fn new(workers: u32, job_time: f64) -> JobNode {
        let settings = JobAdmissionSettings {
            workers,
            waiting_per_worker: 256,
            transfer_bytes: 1 << 40,
            repeat_bytes: 16 * CACHED_RESPONSE_BYTES,
            simulated_load: 0.0,
            smoothing: Duration::from_millis(500),
        };
        JobNode {
            job_time,
            delays: VecDeque::new(),
            is_stalled: false,
            handoff: Duration::ZERO,
            // `JobWorld` numbers its nodes.
            queue: JobQueueState::new(NodeId(0), settings, MonotonicTime(0)),
            workers,
            jobs: BTreeMap::new(),
            mailbox: VecDeque::new(),
            running: BTreeMap::new(),
        }
    }

    fn has_free_worker(&self) -> bool {
        self.running.len() < self.workers as usize
    }

    /// Returns when a job next starts or ends.
    pub(super) fn next_event(&self) -> Option<MonotonicTime> {
        if self.is_stalled {
            return None;
        }
        let next_start = if self.has_free_worker() { self.mailbox.front().map(|(time, _)| *time) } else { None };
        self.running.values().map(|running| running.ends_at).chain(next_start).min()
    }

    /// Cancels a job, unless it is running.
    pub(super) fn cancel(&mut self, now: MonotonicTime, ticket: Ticket) {
        if self.running.contains_key(&ticket) {
            return;
        }
        if self.jobs.remove(&ticket).is_some() {
            let response_to_cache = None;
            self.queue.end(now, ticket, response_to_cache);
        }
    }

    /// Finishes and starts the jobs that are due. Returns those that have finished or were rejected.
    pub(super) fn work(&mut self, now: MonotonicTime) -> Vec<(ExchangeId, JobResult)> {
        let mut ended = self.finish_due_jobs(now);

        for (ticket, turn) in self.queue.take_turns() {
            match turn {
                Ok(()) => self.mailbox.push_back((now + self.handoff, ticket)),
                Err(problem) => {
                    if let Some(job) = self.jobs.remove(&ticket) {
                        ended.push((job.exchange, Err(problem)));
                    }
                }
            }
        }

        self.start_ready_jobs(now);
        ended
    }

    fn finish_due_jobs(&mut self, now: MonotonicTime) -> Vec<(ExchangeId, JobResult)> {
        let mut ended = Vec::new();
        if self.is_stalled {
            return ended;
        }
        while let Some((&ticket, &running)) = self.running.iter().find(|(_, running)| running.ends_at <= now) {
            self.running.remove(&ticket);
            let job = self.jobs.remove(&ticket).unwrap();
            let response_to_cache = Some(((), CACHED_RESPONSE_BYTES));
            self.queue.end(now, ticket, response_to_cache);
            let queue_time = running.started_at.since(job.queued_at.unwrap());
            let work_time = now.since(running.started_at);
            ended.push((job.exchange, Ok((queue_time, work_time))));
        }
        ended
    }

    fn start_ready_jobs(&mut self, now: MonotonicTime) {
        while self.has_free_worker() {
            let Some(&(ready_at, ticket)) = self.mailbox.front() else { break };
            if ready_at > now {
                break;
            }
            self.mailbox.pop_front();
            // The job may have been canceled while it was in the mailbox.
            let Some(job) = self.jobs.get(&ticket) else { continue };
            self.queue.start(now, ticket);
            let delay = self.delays.pop_front().unwrap_or(0.0);
            let work_time = Duration::from_secs_f64(self.job_time * job.cost + delay);
            self.running.insert(ticket, RunningJob { started_at: now, ends_at: now + work_time });
        }
    }
}
