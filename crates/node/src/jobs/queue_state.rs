//! The pure state of a node's job queue: composes admission, scheduling and the measurement of load and speed.
//!
//! The caller reports each step of a job: `admit` before its upload, `enqueue` after the upload, `start` on a worker,
//! and `end`. A [`Ticket`] identifies an admitted job. A step of one job can let another job start, or reject it. The
//! caller collects these decisions, called *turns*, with `take_turns`.

use std::collections::BTreeMap;
use std::time::Duration;

use image_cloud_core::external_load::ExternalLoad;
use image_cloud_core::job_admission::{
    AdmissionController, JobAdmissionDecision, JobAdmissionSettings, JobCounters, JobPhase,
};
use image_cloud_core::job_scheduler::{JobScheduler, JobTerms, SchedulerEffect, Ticket};
use image_cloud_core::service_time::ServiceTimeEstimator;
use image_cloud_load::load_formula;
use image_cloud_load::load_formula::LoadInputs;
use image_cloud_protocol::id::{NodeId, NodeLoad, RequestId};
use image_cloud_protocol::load::{AddedLoad, JobWork, LoadParts, LoadReport, WorkReport};
use image_cloud_protocol::placement::NodeReport;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::time::MonotonicTime;

use super::smoothed_usage::SmoothedUsage;

const MISSED_DEADLINE_REASON: &str = "the job would not finish before its deadline";

/// The decision on an admitted job: `Ok` if a worker is free for it, or `Err` if it is rejected after all.
pub type Turn = Result<(), ProblemDetails>;

/// A node's load at one instant.
#[derive(Clone, Copy, Debug, Default)]
pub struct LoadSample {
    /// The smoothed load, for elections.
    pub load: NodeLoad,
    /// The instantaneous load, for job placement.
    pub pressure: NodeLoad,
    pub counters: JobCounters,
    pub report: LoadReport,
    /// The temporary load that an administrator has added.
    pub added: Option<AddedLoad>,
}

pub enum AdmissionOutcome<R> {
    Admitted(Ticket),
    /// A job with the same request ID has not ended yet.
    InProgress,
    /// A job with the same request ID has completed, and this is its cached response.
    Repeated(R),
    Rejected(ProblemDetails),
}

/// A job that has been admitted and has not ended.
struct OpenJob {
    id: RequestId,
    bytes: u64,
    work: JobWork,
    started_at: Option<MonotonicTime>,
}

/// The state of the queue. `R` is the type of the responses that are cached for retries.
pub struct JobQueueState<R> {
    /// The node that owns the queue, as an input of the load formula.
    pub node: NodeId,
    pub(crate) admission: AdmissionController<R>,
    /// Tracks the load that does not come from jobs: CPU starvation and added load.
    pub external_load: ExternalLoad,
    /// The CPU and memory use of the process. Both stay zero in the simulator.
    pub(super) usage: SmoothedUsage,
    scheduler: JobScheduler,
    service_time: ServiceTimeEstimator,
    jobs: BTreeMap<Ticket, OpenJob>,
    workers: u32,
    /// A constant artificial load from the settings. The load that `admission` reports includes it.
    simulated_load: NodeLoad,
    /// The workers' time on the jobs that have ended.
    ended_jobs_time: Duration,
    /// The decisions that the caller has not taken yet.
    turns: Vec<(Ticket, Turn)>,
}

impl<R: Clone> JobQueueState<R> {
    pub fn new(node: NodeId, settings: JobAdmissionSettings, now: MonotonicTime) -> Self {
        JobQueueState {
            node,
            workers: settings.workers.max(1),
            simulated_load: NodeLoad::from(settings.simulated_load),
            scheduler: JobScheduler::new(settings.workers),
            admission: AdmissionController::new(settings, now),
            external_load: ExternalLoad::default(),
            usage: SmoothedUsage::default(),
            service_time: ServiceTimeEstimator::default(),
            jobs: BTreeMap::new(),
            ended_jobs_time: Duration::ZERO,
            turns: Vec::new(),
        }
    }

    /// Returns the decisions since the last call. Call it after `supersede`, `admit`, `enqueue` and `end`.
    pub fn take_turns(&mut self) -> Vec<(Ticket, Turn)> {
        std::mem::take(&mut self.turns)
    }

    /// Rejects a slow upload with the same ID as a new request, because the upload's connection has probably died.
    ///
    /// An upload that has only just started continues. The new request is then a duplicate, and gets the same result.
    pub fn supersede(&mut self, now: MonotonicTime, id: RequestId) {
        let stuck_upload =
            self.jobs.iter().find(|(ticket, job)| job.id == id && self.scheduler.is_slow_upload(now, **ticket));
        let Some((&ticket, _)) = stuck_upload else { return };
        let detail = "a newer upload with the same request ID has replaced this one; hint: use its response";
        self.reject_admitted(now, ticket, ProblemDetails::new(ProblemCode::Dropped, detail));
    }

    /// Decides on a job whose image has not been read yet. An admitted job must end with [`JobQueueState::end`].
    ///
    /// `bytes` is the memory to reserve, `work` is the amount of work, and `terms` has the sender and deadline.
    pub fn admit(
        &mut self,
        now: MonotonicTime,
        id: RequestId,
        (bytes, work): (u64, JobWork),
        terms: JobTerms,
    ) -> AdmissionOutcome<R> {
        let would_miss_deadline = self.scheduler.is_too_late(now, terms, work, |work| self.service_time.min_time(work));

        // Take a slot. While the queue is full, make room by evicting jobs of the client that has the most jobs.
        loop {
            let busy = match self.admission.try_admit(now, id, bytes) {
                JobAdmissionDecision::Admitted => break,
                JobAdmissionDecision::InProgress => return AdmissionOutcome::InProgress,
                JobAdmissionDecision::Repeated(response) => return AdmissionOutcome::Repeated(response),
                JobAdmissionDecision::Busy(busy) => busy,
            };
            let error = busy_error(&format!("limit on {} reached", busy.bound), busy.retry_after);
            // Evict nothing for a job that would miss its deadline anyway.
            let victim = if would_miss_deadline { None } else { self.job_to_evict(terms.client, bytes) };
            let Some(victim) = victim else { return AdmissionOutcome::Rejected(error) };
            // Reject the victim instead of the new job, and try again.
            self.reject_admitted(now, victim, error);
        }

        // The deadline is enforced only now, so that a late retry still gets its cached response above.
        if would_miss_deadline {
            // Release the slot that the job has just taken.
            let response = None;
            self.admission.finish(now, id, bytes, JobPhase::Queued, response);
            let retry_after = self.admission.record_rejection();
            return AdmissionOutcome::Rejected(busy_error(MISSED_DEADLINE_REASON, retry_after));
        }

        let ticket = self.scheduler.add(now, terms, work);
        self.jobs.insert(ticket, OpenJob { id, bytes, work, started_at: None });
        AdmissionOutcome::Admitted(ticket)
    }

    /// Records that a job's upload is complete.
    pub fn enqueue(&mut self, now: MonotonicTime, ticket: Ticket) {
        self.scheduler.enqueue(now, ticket);
        self.dispatch(now);
    }

    /// Records that a worker started a job.
    pub fn start(&mut self, now: MonotonicTime, ticket: Ticket) {
        if let Some(job) = self.jobs.get_mut(&ticket) {
            job.started_at = Some(now);
            self.admission.start(now);
            self.service_time.start(now, ticket, job.work);
        }
    }

    /// Ends a job and gives free workers to waiting jobs. A rejected job has already been removed, so ending it is
    /// harmless. `response` is the response to cache, with its size in bytes.
    pub fn end(&mut self, now: MonotonicTime, ticket: Ticket, response: Option<(R, u64)>) {
        self.release(now, ticket, response);
        self.dispatch(now);
    }

    pub fn sample_load(&mut self, now: MonotonicTime) -> LoadSample {
        let non_job_load = self.non_job_load(now);
        let excluded_process = None;
        let backlog = self.backlog(now, excluded_process);

        let smoothed = LoadParts { jobs: self.smoothed_job_load(now), ..non_job_load };
        LoadSample {
            load: smoothed.total(),
            pressure: load_formula::with_jobs(non_job_load.total(), backlog.jobs, self.workers),
            counters: self.admission.counters(),
            report: LoadReport { parts: smoothed, work: backlog, ..LoadReport::default() },
            added: self.external_load.added(now),
        }
    }

    /// Returns the smoothed load of the jobs alone.
    fn smoothed_job_load(&mut self, now: MonotonicTime) -> NodeLoad {
        // The controller's public average includes the simulated load, which the formula counts as non-job load.
        let jobs_and_simulated = self.admission.load(now);
        let jobs_hundredths = jobs_and_simulated.hundredths().saturating_sub(self.simulated_load.hundredths());
        NodeLoad::from_hundredths(jobs_hundredths)
    }

    /// Returns the time that all workers have spent on jobs, including the running ones.
    pub(crate) fn busy_time(&self, now: MonotonicTime) -> Duration {
        let start_times = self.jobs.values().filter_map(|job| job.started_at);
        let running_jobs_time: Duration = start_times.map(|started_at| now.since(started_at)).sum();
        self.ended_jobs_time + running_jobs_time
    }

    /// Returns the load report for a client process. Its backlog omits that process's own jobs.
    pub fn report_to(&self, now: MonotonicTime, process: u64, is_active: bool) -> NodeReport {
        let open_jobs = self.open_job_count(now);
        NodeReport {
            is_active,
            workers: self.workers,
            others: self.backlog(now, Some(process)),
            jobs_ahead: self.scheduler.jobs_ahead_of(process),
            extra_load: self.non_job_load(now).total(),
            jobs_ended: self.admission.counters().accepted - open_jobs,
        }
    }

    fn open_job_count(&self, now: MonotonicTime) -> u64 {
        let excluded_process = None;
        u64::from(self.scheduler.backlog(now, excluded_process).jobs)
    }

    fn backlog(&self, now: MonotonicTime, excluded_process: Option<u64>) -> WorkReport {
        WorkReport { service_time: self.service_time.report(now), ..self.scheduler.backlog(now, excluded_process) }
    }

    fn non_job_load(&self, now: MonotonicTime) -> LoadParts {
        load_formula::non_job_load(self.load_inputs(now))
    }

    pub(super) fn load_inputs(&self, now: MonotonicTime) -> LoadInputs {
        let added = self.external_load.added(now).map(|added| added.load).unwrap_or_default();
        LoadInputs {
            node: self.node,
            late_fraction: self.external_load.late_fraction(),
            simulated: f64::from(self.simulated_load),
            added: f64::from(added),
            cpu_cores: self.usage.cpu_cores,
            memory_mib: self.usage.memory_mib,
        }
    }

    /// Gives the free workers to waiting jobs, and rejects jobs that would miss their deadline.
    fn dispatch(&mut self, now: MonotonicTime) {
        for effect in self.scheduler.dispatch(now, |work| self.service_time.min_time(work)) {
            match effect {
                SchedulerEffect::Start(ticket) => self.turns.push((ticket, Ok(()))),
                SchedulerEffect::Reject(ticket) => {
                    let retry_after = self.admission.record_rejection();
                    self.reject_admitted(now, ticket, busy_error(MISSED_DEADLINE_REASON, retry_after));
                }
            }
        }
    }

    /// Returns the next job to evict in favor of `client`'s image of `bytes` bytes. Returns `None` if evictions cannot
    /// free enough memory, e.g. because running jobs and responses hold it.
    fn job_to_evict(&self, client: u64, bytes: u64) -> Option<Ticket> {
        let tickets = self.scheduler.evictable_jobs(client);
        let evictable_bytes: u64 = tickets.iter().filter_map(|ticket| self.jobs.get(ticket)).map(|job| job.bytes).sum();
        let first = *tickets.first()?;
        let bytes_to_free = self.admission.missing_bytes(bytes);
        if evictable_bytes >= bytes_to_free { Some(first) } else { None }
    }

    /// Rejects a job that has been admitted.
    fn reject_admitted(&mut self, now: MonotonicTime, ticket: Ticket, error: ProblemDetails) {
        let response = None;
        self.release(now, ticket, response);
        self.turns.push((ticket, Err(error)));
    }

    /// Removes a job, frees its slot and memory, and records how long it ran.
    fn release(&mut self, now: MonotonicTime, ticket: Ticket, response: Option<(R, u64)>) {
        self.scheduler.remove(ticket);
        let Some(job) = self.jobs.remove(&ticket) else { return };

        let phase = match job.started_at {
            Some(started_at) => JobPhase::Running { took: now.since(started_at) },
            None => JobPhase::Queued,
        };
        if let JobPhase::Running { took } = phase {
            self.ended_jobs_time += took;
        }

        // Two kinds of job are left out of the node's speed estimate. A failed job may end early, so a broken node would
        // seem the fastest. A job that ran while the process was paused would make a healthy node seem slow.
        let has_succeeded = response.is_some();
        let was_paused = job.started_at.is_some_and(|started_at| self.external_load.was_paused_since(now, started_at));
        let counts_toward_speed = has_succeeded && !was_paused;
        self.service_time.finish(now, ticket, counts_toward_speed);
        self.admission.finish(now, job.id, job.bytes, phase, response);
    }
}

fn busy_error(reason: &str, retry_after: Duration) -> ProblemDetails {
    let retry_after_ms = retry_after.as_millis() as u64;
    let detail = format!("the node is busy: {reason}; hint: retry in {retry_after_ms} ms or use another node");
    ProblemDetails::new(ProblemCode::Busy, detail).retry_after(retry_after_ms)
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const NOW: MonotonicTime = MonotonicTime(0);

    fn empty_queue() -> JobQueueState<Ticket> {
        let settings = JobAdmissionSettings {
            workers: 1,
            waiting_per_worker: 32,
            transfer_bytes: 1000,
            repeat_bytes: 1000,
            simulated_load: 0.0,
            smoothing: Duration::from_millis(500),
        };
        JobQueueState::new(NodeId(1), settings, NOW)
    }

    /// Retries arrive in every phase of their jobs. A job's result is its ticket.
    #[test]
    fn request_runs_once_however_often_it_is_retried() {
        let mut replaced_uploads = 0;
        for seed in 0..50 {
            let mut rng = SmallRng::seed_from_u64(seed);
            let mut state = empty_queue();
            let mut now = NOW;
            let mut ids = BTreeMap::new();
            let mut uploading = Vec::new();
            let mut running = Vec::new();
            let mut results = BTreeMap::new();
            for _ in 0..40 {
                now = MonotonicTime(now.0 + rng.random_range(0..800_000));
                match rng.random_range(0..4) {
                    0 if !uploading.is_empty() => state.enqueue(now, uploading.remove(0)),
                    1 if !running.is_empty() => {
                        let ticket = running.remove(0);
                        state.end(now, ticket, Some((ticket, 1)));
                    }
                    _ => {
                        let id = RequestId([rng.random_range(0..3); 16]);
                        state.supersede(now, id);
                        match state.admit(now, id, (1, JobWork(1)), JobTerms::default()) {
                            AdmissionOutcome::Admitted(ticket) => {
                                ids.insert(ticket, id);
                                uploading.push(ticket);
                            }
                            AdmissionOutcome::InProgress => {}
                            AdmissionOutcome::Repeated(result) => {
                                assert_eq!(results.get(&id), Some(&result), "seed {seed}");
                            }
                            AdmissionOutcome::Rejected(error) => panic!("seed {seed}: {error}"),
                        }
                    }
                }
                for (ticket, turn) in state.take_turns() {
                    if turn.is_ok() {
                        assert_eq!(results.insert(ids[&ticket], ticket), None, "seed {seed}: a request ran twice");
                        state.start(now, ticket);
                        running.push(ticket);
                    } else {
                        assert!(uploading.contains(&ticket), "seed {seed}: a job was replaced after its upload");
                        uploading.retain(|other| *other != ticket);
                        replaced_uploads += 1;
                    }
                }
            }
            assert_eq!(state.admission.counters().done as usize, results.len() - running.len(), "seed {seed}");
        }
        assert!(replaced_uploads > 0, "a retry should replace a stuck upload");
    }

    #[test]
    fn jobs_are_evicted_only_if_that_makes_enough_room() {
        let mut state = empty_queue();
        state.admission.begin_sending(500);
        let mut admit = |id, client, bytes| {
            let terms = JobTerms { client, ..JobTerms::default() };
            match state.admit(NOW, RequestId([id; 16]), (bytes, JobWork(bytes)), terms) {
                AdmissionOutcome::Admitted(ticket) => Some(ticket),
                _ => None,
            }
        };
        let bulk: Vec<Ticket> = (0..5).map(|id| admit(id, 7, 100).unwrap()).collect();
        assert!(admit(5, 7, 100).is_none() && admit(6, 8, 600).is_none() && admit(7, 8, 150).is_some());
        let turns = state.take_turns().into_iter().map(|(ticket, turn)| (ticket, turn.is_ok()));
        assert_eq!(Vec::from_iter(turns), [(bulk[4], false), (bulk[3], false)]);
        assert_eq!((state.admission.counters().queued, state.admission.counters().refused), (4, 4));
    }

    #[test]
    fn busy_time_and_report_distinguish_ended_running_and_waiting_jobs() {
        let at = MonotonicTime::from_millis;
        let mut state = empty_queue();
        let tickets = [(1, 7), (2, 7), (4, 8), (8, 7), (16, 9), (32, 9)].map(|(work, process): (u8, u64)| {
            let terms = JobTerms { process, ..JobTerms::default() };
            let outcome = state.admit(NOW, RequestId([work; 16]), (1, JobWork(work.into())), terms);
            let AdmissionOutcome::Admitted(ticket) = outcome else { panic!("the queue should have room") };
            state.enqueue(NOW, ticket);
            ticket
        });
        state.start(at(10), tickets[0]);
        state.end(at(30), tickets[0], None);
        state.start(at(35), tickets[1]);
        state.end(at(85), tickets[1], None);
        state.start(at(93), tickets[2]);

        assert_eq!(state.busy_time(at(100)), Duration::from_millis(20 + 50 + 7));
        let report = state.report_to(at(100), 7, true);
        assert_eq!((report.jobs_ended, report.others.jobs, report.others.work.0), (2, 3, 4 + 16 + 32));
    }
}
