//! Decides which admitted job a worker runs next, and which jobs are dropped under overload.
//!
//! **Fairness.** Jobs run in rounds, and a client has at most one job per round. A client that is alone thus gets all
//! workers, and a newcomer waits for at most one job of each other client.
//!
//! **Deadlines.** Without them, an overloaded node runs only jobs that are about to time out. A job that cannot finish
//! in time is therefore rejected, at admission and again before it starts. Estimates can be wrong, so a worker runs such
//! a job if it would otherwise be idle.
//!
//! A job's size is called its *work*.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use image_cloud_protocol::load::{JobWork, WorkReport};
use image_cloud_protocol::time::MonotonicTime;

/// A job whose upload has taken longer than this does not count toward the backlog, because it may not need a worker
/// for a long time.
const SLOW_UPLOAD_THRESHOLD: Duration = Duration::from_secs(1);

/// A job starts only if this multiple of its predicted time remains.
const DEADLINE_MARGIN: f64 = 1.25;

/// Each worker gets up to this many short jobs at a time. Otherwise it would sleep between them, and the thread
/// switches would cost about 5% of the throughput.
const LOOKAHEAD_JOBS: u32 = 4;

/// Busy workers get more jobs only while the started jobs take less than this time per worker.
const LOOKAHEAD_TIME: Duration = Duration::from_millis(10);

/// Identifies an admitted job. Later jobs have higher numbers.
pub type Ticket = u64;

/// Who waits for a job, and for how long.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JobTerms {
    /// The party that gets a fair share of the workers.
    pub client: u64,
    /// The process that sent the job. A client can have several.
    pub process: u64,
    pub deadline: Option<MonotonicTime>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SchedulerEffect {
    /// A worker is free for the job, or is about to be.
    Start(Ticket),
    /// The job would miss its deadline, and has been removed.
    Reject(Ticket),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Uploading { since: MonotonicTime },
    Waiting { round: u64 },
    Started,
}

#[derive(Clone, Copy, Debug)]
struct ScheduledJob {
    terms: JobTerms,
    work: JobWork,
    phase: Phase,
}

/// The admitted jobs of one node. Admission control bounds their number.
///
/// Several methods take a `predict_time` function. It returns a job's time on a worker, or zero if that is unknown.
#[derive(Debug)]
pub struct JobScheduler {
    workers: u32,
    /// This can exceed `workers`, because short jobs start early ([`LOOKAHEAD_JOBS`]).
    started_jobs: u32,
    jobs: BTreeMap<Ticket, ScheduledJob>,
    /// The round and ticket of each waiting job. Jobs start in this order: by round, then by ticket.
    waiting: BTreeSet<(u64, Ticket)>,
    /// The round of the job that started last.
    current_round: u64,
    last_ticket: Ticket,
}

impl JobScheduler {
    pub fn new(workers: u32) -> Self {
        JobScheduler {
            workers: workers.max(1),
            started_jobs: 0,
            jobs: BTreeMap::new(),
            waiting: BTreeSet::new(),
            current_round: 0,
            last_ticket: 0,
        }
    }

    /// Whether a new job should be rejected because it would miss its deadline. Always false while a worker is idle.
    pub fn is_too_late(
        &self,
        now: MonotonicTime,
        terms: JobTerms,
        work: JobWork,
        predict_time: impl Fn(JobWork) -> Duration,
    ) -> bool {
        let has_idle_worker = self.started_jobs < self.workers;
        if has_idle_worker || terms.deadline.is_none() {
            return false;
        }
        let round = self.next_round(terms.client);
        let jobs_ahead =
            self.jobs.values().filter(|job| job.waiting_round().is_some_and(|job_round| job_round <= round));
        let wait = jobs_ahead.map(|job| predict_time(job.work)).sum::<Duration>() / self.workers;
        let new_job = ScheduledJob { terms, work, phase: Phase::Waiting { round } };
        new_job.would_miss_deadline(now + wait, predict_time)
    }

    /// Returns the jobs that may be evicted to make room for a new job of `client`, newest first. They all belong to
    /// the client with the most jobs. Evicting them never leaves that client with fewer jobs than `client`.
    pub fn evictable_jobs(&self, client: u64) -> Vec<Ticket> {
        let mut counts: BTreeMap<u64, usize> = BTreeMap::new();
        for job in self.jobs.values() {
            *counts.entry(job.terms.client).or_default() += 1;
        }
        let count_with_new_job = counts.get(&client).copied().unwrap_or(0) + 1;
        let Some((heaviest_client, heaviest_count)) = counts.into_iter().max_by_key(|(_, count)| *count) else {
            return Vec::new();
        };
        let surplus = heaviest_count.saturating_sub(count_with_new_job);

        let newest_first = self.jobs.iter().rev();
        newest_first
            .filter(|(_, job)| job.terms.client == heaviest_client && job.phase != Phase::Started)
            .map(|(ticket, _)| *ticket)
            .take(surplus)
            .collect()
    }

    /// Adds a job whose upload is starting. The caller must later call [`JobScheduler::remove`], unless the job is
    /// rejected.
    pub fn add(&mut self, now: MonotonicTime, terms: JobTerms, work: JobWork) -> Ticket {
        self.last_ticket += 1;
        self.jobs.insert(self.last_ticket, ScheduledJob { terms, work, phase: Phase::Uploading { since: now } });
        self.last_ticket
    }

    /// Queues a job whose upload is complete.
    pub fn enqueue(&mut self, now: MonotonicTime, ticket: Ticket) {
        let Some(mut job) = self.jobs.get(&ticket).copied() else { return };
        let Phase::Uploading { since } = job.phase else { return };
        // Sending the response takes about as long as the upload, so the job must finish that much earlier.
        let upload_time = now.since(since);
        job.terms.deadline = job.terms.deadline.map(|deadline| deadline - upload_time);

        let round = self.next_round(job.terms.client);
        job.phase = Phase::Waiting { round };
        self.jobs.insert(ticket, job);
        self.waiting.insert((round, ticket));
    }

    pub fn is_slow_upload(&self, now: MonotonicTime, ticket: Ticket) -> bool {
        self.jobs.get(&ticket).is_some_and(|job| job.is_slow_upload(now))
    }

    pub fn remove(&mut self, ticket: Ticket) {
        let Some(job) = self.jobs.remove(&ticket) else { return };
        match job.phase {
            Phase::Uploading { .. } => {}
            Phase::Waiting { round } => {
                self.waiting.remove(&(round, ticket));
            }
            Phase::Started => self.started_jobs -= 1,
        }
    }

    /// Assigns waiting jobs to the free workers. Call it after [`JobScheduler::enqueue`] and [`JobScheduler::remove`].
    pub fn dispatch(&mut self, now: MonotonicTime, predict_time: impl Fn(JobWork) -> Duration) -> Vec<SchedulerEffect> {
        let mut effects = Vec::new();
        while !self.waiting.is_empty() && self.can_start_another_job(&predict_time) {
            let Some((round, ticket)) = self.waiting.pop_first() else { break };
            let Some(job) = self.jobs.get_mut(&ticket) else { break };

            // A late job is rejected only if the other waiting jobs can occupy all idle workers.
            let idle_workers = self.workers.saturating_sub(self.started_jobs) as usize;
            let can_others_fill_workers = self.waiting.len() >= idle_workers;
            if can_others_fill_workers && job.would_miss_deadline(now, &predict_time) {
                self.jobs.remove(&ticket);
                effects.push(SchedulerEffect::Reject(ticket));
            } else {
                job.phase = Phase::Started;
                self.current_round = round;
                self.started_jobs += 1;
                effects.push(SchedulerEffect::Start(ticket));
            }
        }
        effects
    }

    /// Returns the number and size of the jobs that need a worker now or soon, apart from those of an `excluded` process.
    pub fn backlog(&self, now: MonotonicTime, excluded: Option<u64>) -> WorkReport {
        let mut backlog = WorkReport::default();
        for job in self.jobs.values() {
            if Some(job.terms.process) == excluded || job.is_slow_upload(now) {
                continue;
            }
            backlog.jobs += 1;
            backlog.work.0 += job.work.0;
        }
        backlog
    }

    /// Returns how many jobs of other processes start before the first waiting job of `process`, or 0 if it has none.
    pub fn jobs_ahead_of(&self, process: u64) -> u32 {
        let is_own = |ticket: &Ticket| self.jobs.get(ticket).is_some_and(|job| job.terms.process == process);
        let Some(waiting_ahead) = self.waiting.iter().position(|(_, ticket)| is_own(ticket)) else { return 0 };
        let started_ahead =
            self.jobs.values().filter(|job| job.phase == Phase::Started && job.terms.process != process);
        (waiting_ahead + started_ahead.count()) as u32
    }

    /// Whether a worker is idle, or will be soon because the started jobs are short.
    fn can_start_another_job(&self, predict_time: impl Fn(JobWork) -> Duration) -> bool {
        if self.started_jobs < self.workers {
            return true;
        }
        if self.started_jobs >= LOOKAHEAD_JOBS * self.workers {
            return false;
        }
        let started = self.jobs.values().filter(|job| job.phase == Phase::Started);
        let total_time: Duration = started.map(|job| predict_time(job.work)).sum();
        let is_time_known = !total_time.is_zero();
        is_time_known && total_time < LOOKAHEAD_TIME * self.workers
    }

    /// Returns the round for a client's new job: the first after both the current round and the client's waiting jobs.
    fn next_round(&self, client: u64) -> u64 {
        let waiting_rounds =
            self.jobs.values().filter(|job| job.terms.client == client).filter_map(ScheduledJob::waiting_round);
        let latest_round = waiting_rounds.fold(self.current_round, u64::max);
        latest_round + 1
    }
}

impl ScheduledJob {
    fn waiting_round(&self) -> Option<u64> {
        if let Phase::Waiting { round } = self.phase { Some(round) } else { None }
    }

    fn is_slow_upload(&self, now: MonotonicTime) -> bool {
        matches!(self.phase, Phase::Uploading { since } if now.since(since) > SLOW_UPLOAD_THRESHOLD)
    }

    fn would_miss_deadline(&self, starts_at: MonotonicTime, predict_time: impl Fn(JobWork) -> Duration) -> bool {
        let Some(deadline) = self.terms.deadline else { return false };
        let time_needed = predict_time(self.work).mul_f64(DEADLINE_MARGIN);
        starts_at + time_needed > deadline
    }
}

#[cfg(test)]
mod tests {
    use super::SchedulerEffect::{Reject, Start};
    use super::*;

    const NOW: MonotonicTime = MonotonicTime(0);
    const WORK: JobWork = JobWork(100);

    fn one_second(_: JobWork) -> Duration {
        Duration::from_secs(1)
    }

    fn terms(client: u64, deadline_ms: Option<u64>) -> JobTerms {
        JobTerms { client, process: client, deadline: deadline_ms.map(MonotonicTime::from_millis) }
    }

    fn submit(scheduler: &mut JobScheduler, terms: JobTerms) -> Vec<SchedulerEffect> {
        let ticket = scheduler.add(NOW, terms, WORK);
        scheduler.enqueue(NOW, ticket);
        scheduler.dispatch(NOW, one_second)
    }

    /// Returns a scheduler with one worker, which runs the first job. Tickets count from 1.
    fn with_jobs_of(clients: &[u64]) -> JobScheduler {
        let mut scheduler = JobScheduler::new(1);
        clients.iter().for_each(|client| drop(submit(&mut scheduler, terms(*client, None))));
        scheduler
    }

    fn finish(scheduler: &mut JobScheduler, ticket: Ticket) -> Ticket {
        scheduler.remove(ticket);
        let [Start(next)] = scheduler.dispatch(NOW, one_second)[..] else { panic!("no job started") };
        next
    }

    #[test]
    fn client_alone_gets_all_workers() {
        let mut scheduler = JobScheduler::new(3);
        let effects: Vec<_> = (0..4).flat_map(|_| submit(&mut scheduler, terms(7, None))).collect();
        assert_eq!(effects, [Start(1), Start(2), Start(3)]);
    }

    #[test]
    fn only_jobs_known_to_be_short_start_ahead_of_time() {
        let started = |ms| with_jobs_of(&[7; 9]).dispatch(NOW, |_| Duration::from_millis(ms)).len();
        assert_eq!([0, 1, 6, 10].map(started), [0, 3, 1, 0]);
    }

    #[test]
    fn clients_take_turns() {
        let mut scheduler = with_jobs_of(&[7, 7, 7, 7, 8, 8, 9]);
        assert_eq!([7, 8, 9].map(|process| scheduler.jobs_ahead_of(process)), [0, 2, 3]);
        let mut running = 1;
        let order = [(); 6].map(|()| {
            running = finish(&mut scheduler, running);
            running
        });
        assert_eq!(order, [2, 5, 7, 3, 6, 4]);
    }

    #[test]
    fn stream_of_newcomers_does_not_starve_a_bulk_client() {
        let (mut scheduler, mut running) = (with_jobs_of(&[7; 4]), 1);
        let started = (100..108).map(|client| {
            submit(&mut scheduler, terms(client, None));
            running = finish(&mut scheduler, running);
            running
        });
        assert_eq!(started.filter(|ticket| *ticket <= 4).count(), 3);
    }

    #[test]
    fn full_queue_evicts_from_the_client_with_the_most_jobs() {
        let scheduler = with_jobs_of(&[7, 7, 7, 8, 8]);
        assert_eq!([7, 8, 9].map(|client| scheduler.evictable_jobs(client)), [vec![], vec![], vec![3, 2]]);
        assert!(with_jobs_of(&[7, 8, 9]).evictable_jobs(10).is_empty());
    }

    #[test]
    fn admission_counts_only_the_jobs_that_start_first() {
        let scheduler = with_jobs_of(&[7; 10]);
        let is_too_late = |client| scheduler.is_too_late(NOW, terms(client, Some(5000)), WORK, one_second);
        assert_eq!([7, 8].map(is_too_late), [true, false]);
    }

    #[test]
    fn late_job_is_rejected_only_in_favor_of_another() {
        let (mut scheduler, late) = (JobScheduler::new(1), terms(7, Some(500)));
        assert!(!scheduler.is_too_late(NOW, late, WORK, one_second));
        let effects = [late, late, terms(7, Some(5000)), late].map(|terms| submit(&mut scheduler, terms));
        assert_eq!(effects.concat(), [Start(1)]);
        scheduler.remove(1);
        assert_eq!(scheduler.dispatch(NOW, one_second), [Reject(2), Start(3)]);
        assert_eq!(finish(&mut scheduler, 3), 4);
    }

    #[test]
    fn slow_upload_holds_no_worker_and_leaves_the_backlog() {
        let mut scheduler = JobScheduler::new(1);
        scheduler.add(NOW, terms(7, None), WORK);
        assert_eq!(submit(&mut scheduler, terms(8, None)), [Start(2)]);
        assert_eq!(scheduler.backlog(NOW, None).jobs, 2);
        assert_eq!(scheduler.backlog(NOW, Some(8)).jobs, 1);
        assert_eq!(
            scheduler.backlog(NOW + 2 * SLOW_UPLOAD_THRESHOLD, None),
            WorkReport { jobs: 1, work: WORK, service_time: None }
        );
    }

    #[test]
    fn processes_of_one_client_share_its_turns() {
        let mut scheduler = JobScheduler::new(1);
        for (client, process) in [(7, 1), (7, 1), (7, 2), (8, 3)] {
            submit(&mut scheduler, JobTerms { client, process, deadline: None });
        }
        assert_eq!([1, 2, 3].map(|process| scheduler.jobs_ahead_of(process)), [0, 3, 2]);
        assert_eq!(scheduler.evictable_jobs(9), [3, 2]);
        assert_eq!(scheduler.backlog(NOW, Some(2)), WorkReport { jobs: 3, work: JobWork(300), service_time: None });
    }

    #[test]
    fn expected_wait_is_divided_among_the_workers() {
        let mut scheduler = JobScheduler::new(2);
        for _ in 0..6 {
            submit(&mut scheduler, terms(7, None));
        }
        // The four waiting jobs take 2 s, and the new job needs 1.25 s.
        let is_too_late = |deadline_ms| scheduler.is_too_late(NOW, terms(7, Some(deadline_ms)), WORK, one_second);
        assert_eq!([3249, 3250].map(is_too_late), [true, false]);
    }

    #[test]
    fn deadline_leaves_as_much_time_for_the_response_as_the_upload_took() {
        let mut scheduler = JobScheduler::new(1);
        let uploaded_at = MonotonicTime::from_millis(500);
        for deadline_ms in [Some(2149), Some(2150), None] {
            let ticket = scheduler.add(MonotonicTime::from_millis(100), terms(7, deadline_ms), WORK);
            scheduler.enqueue(uploaded_at, ticket);
        }
        assert_eq!(scheduler.dispatch(uploaded_at, one_second), [Reject(1), Start(2)]);
    }
}
