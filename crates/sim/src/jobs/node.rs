//! A node's real job queue, with simulated workers.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use image_cloud_base::protocol::problem_details::ProblemDetails;
use image_cloud_base::time::MonotonicTime;
use image_cloud_client::api::client_core::ExchangeId;
use image_cloud_core::job_admission::JobAdmissionSettings;
use image_cloud_core::job_scheduler::Ticket;
use image_cloud_node::jobs::queue_state::JobQueueState;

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
    pub queue: JobQueueState<()>,
    pub workers: u32,
    pub(super) jobs: BTreeMap<Ticket, AdmittedJob>,
    mailbox: VecDeque<(MonotonicTime, Ticket)>,
    /// The start and the end of each job on a worker.
    running: BTreeMap<Ticket, (MonotonicTime, MonotonicTime)>,
}

impl JobNode {
    pub fn new(workers: u32, job_time: f64) -> JobNode {
        let settings = JobAdmissionSettings {
            workers,
            waiting_per_worker: 256,
            transfer_bytes: 1 << 40,
            // Each response counts as one byte.
            repeat_bytes: 16,
            simulated_load: 0.0,
            smoothing: Duration::from_millis(500),
        };
        JobNode {
            job_time,
            delays: VecDeque::new(),
            is_stalled: false,
            handoff: Duration::ZERO,
            queue: JobQueueState::new(settings, MonotonicTime(0)),
            workers,
            jobs: BTreeMap::new(),
            mailbox: VecDeque::new(),
            running: BTreeMap::new(),
        }
    }

    pub(super) fn next_event(&self) -> Option<MonotonicTime> {
        let start = self.mailbox.front().filter(|_| self.running.len() < self.workers as usize).map(|(time, _)| *time);
        self.running.values().map(|(_, end)| *end).chain(start).min().filter(|_| !self.is_stalled)
    }

    /// Cancels a job, unless it is running.
    pub(super) fn cancel(&mut self, now: MonotonicTime, ticket: Ticket) {
        if !self.running.contains_key(&ticket) && self.jobs.remove(&ticket).is_some() {
            self.queue.end(now, ticket, None);
        }
    }

    /// Returns the jobs that have ended.
    pub(super) fn work(&mut self, now: MonotonicTime) -> Vec<(ExchangeId, JobResult)> {
        let mut ended = Vec::new();
        while let Some((&ticket, &(start, _))) =
            self.running.iter().find(|(_, (_, end))| *end <= now && !self.is_stalled)
        {
            let job = self.running.remove(&ticket).and(self.jobs.remove(&ticket)).unwrap();
            self.queue.end(now, ticket, Some(((), 1)));
            ended.push((job.exchange, Ok((start.since(job.queued_at.unwrap()), now.since(start)))));
        }
        for (ticket, turn) in self.queue.take_turns() {
            match turn {
                Ok(()) => self.mailbox.push_back((now + self.handoff, ticket)),
                Err(problem) => ended.extend(self.jobs.remove(&ticket).map(|job| (job.exchange, Err(problem)))),
            }
        }
        while self.running.len() < self.workers as usize
            && self.mailbox.front().is_some_and(|(time, _)| *time <= now)
            && let Some((_, ticket)) = self.mailbox.pop_front()
        {
            if let Some(job) = self.jobs.get(&ticket) {
                self.queue.start(now, ticket);
                let delay = self.delays.pop_front().unwrap_or(0.0);
                let time = Duration::from_secs_f64(self.job_time * job.cost + delay);
                self.running.insert(ticket, (now, now + time));
            }
        }
        ended
    }
}
