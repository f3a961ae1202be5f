//! Predicts when transfers end, if they share the link equally. Sizes are in bytes, and times in seconds from now.
//!
//! A job passes through three *stages*: its upload, its work on a node, and the download of its response. A stage's
//! *amount* is in bytes for the two transfers, and in seconds for the work.

/// Transfers do not share a link exactly equally: TCP's rate swings by this factor around a connection's fair share.
pub const SAFETY_FACTOR: f64 = 1.5;

/// Above this many jobs, a rough estimate replaces the simulation. Simulating takes quadratic time, and one more job
/// among this many delays the others by only 2%.
const MAX_SIMULATED_JOBS: usize = 50;

/// A stage with no more than this amount left is complete, which absorbs rounding errors.
const NEGLIGIBLE_AMOUNT: f64 = 1e-3;

/// A job counts as delayed if its time grows by more than this factor.
const MIN_DELAY_FACTOR: f64 = 1.01;

/// The limit of an upload or a job that may take any time.
pub const NO_TIME_LIMIT: f64 = f64::INFINITY;

/// The stages of a job, as indexes.
pub const UPLOAD: usize = 0;
pub const WORK: usize = 1;
pub const DOWNLOAD: usize = 2;
const STAGES: usize = 3;

pub struct Forecast {
    /// The capacity of each stage.
    pub capacities: [Capacity; STAGES],
}

#[derive(Clone, Copy, Debug)]
pub struct Capacity {
    /// The amount per second, for all jobs together.
    pub rate: f64,
    /// The number of concurrent jobs that it takes to reach the rate.
    pub connections: f64,
}

impl Capacity {
    /// A billion workers, so that each job gets one second of work per second however many jobs there are.
    pub const UNLIMITED_WORKERS: Capacity = Capacity { rate: 1e9, connections: 1e9 };

    /// The time for one job's `amount`, if this many jobs share the stage. With fewer jobs than `connections`, each job
    /// still gets only one connection's share of the rate.
    fn time(self, amount: f64, jobs: f64) -> f64 {
        let shares = jobs.max(self.connections);
        amount * shares / self.rate
    }
}

/// What is left of a job.
#[derive(Clone, Copy, Debug)]
pub struct RemainingJob {
    /// The bytes of the upload, the time on a worker, and the bytes of the download.
    pub amounts: [f64; STAGES],
    /// The times by which the upload and the whole job must end. Each may be [`NO_TIME_LIMIT`].
    pub limits: EndTimes,
}

/// The ends of a job's upload and of the whole job.
#[derive(Clone, Copy, Debug, Default)]
pub struct EndTimes {
    pub upload: f64,
    pub completion: f64,
}

/// Whether a link can serve all waiting jobs before their deadlines.
#[derive(Clone, Copy, Debug)]
pub enum LinkLoad {
    Servable,
    Overloaded,
}

impl Forecast {
    /// Whether a new job would meet its limits, without making a running job miss its own. `jobs` lists the running
    /// jobs, followed by the new one.
    pub fn is_safe(&self, jobs: &[RemainingJob], load: LinkLoad) -> bool {
        let Some((new_job, running)) = jobs.split_last() else { return true };

        // No simulation is needed if each job could wait for all transfers and still meet its limits.
        let total_link_time: f64 = jobs.iter().map(|job| self.link_time(job)).sum();
        if jobs.iter().all(|job| self.can_wait(job, total_link_time)) {
            return true;
        }
        if running.len() > MAX_SIMULATED_JOBS {
            let rough_end = total_link_time.max(self.alone(new_job).completion);
            return SAFETY_FACTOR * rough_end < new_job.limits.completion;
        }

        // Compare each job's ends before and after adding the new job. The new job is compared with running alone.
        let mut ends_before = self.simulate(running);
        ends_before.push(self.alone(new_job));
        let ends_after = self.simulate(jobs);
        for (index, job) in jobs.iter().enumerate() {
            let alone = self.alone(job);
            let before = ends_before[index];
            let after = ends_after[index];
            if is_made_late(alone.upload, before.upload, after.upload, job.limits.upload, load) {
                return false;
            }
            if is_made_late(alone.completion, before.completion, after.completion, job.limits.completion, load) {
                return false;
            }
        }
        // `is_made_late` ignores a job that would be late anyway, but a new job in that state should not start.
        let new_ends = ends_after[running.len()];
        new_ends.completion <= new_job.limits.completion
    }

    /// Predicts whether the last of the `waiting` jobs meets its deadline, if they run in turn from `first_start`.
    /// That job shows whether the queue is too long. An older one may be late only because of an earlier outage.
    pub fn link_load(&self, first_start: f64, waiting: impl Iterator<Item = RemainingJob>) -> LinkLoad {
        let mut start = first_start;
        let mut is_last_in_time = true;
        for job in waiting {
            if job.limits.completion < NO_TIME_LIMIT {
                is_last_in_time = start + self.alone(&job).completion <= job.limits.completion;
            }
            start += self.turn_time(job.amounts[UPLOAD], job.amounts[DOWNLOAD]);
        }
        if is_last_in_time { LinkLoad::Servable } else { LinkLoad::Overloaded }
    }

    /// How long these bytes delay the next job. Uploads overlap with downloads, so the slower direction decides.
    pub fn turn_time(&self, upload_bytes: f64, download_bytes: f64) -> f64 {
        let upload = upload_bytes / self.capacities[UPLOAD].rate;
        let download = download_bytes / self.capacities[DOWNLOAD].rate;
        upload.max(download)
    }

    /// The time for a job's upload and download at the link's full rate.
    fn link_time(&self, job: &RemainingJob) -> f64 {
        job.amounts[UPLOAD] / self.capacities[UPLOAD].rate + job.amounts[DOWNLOAD] / self.capacities[DOWNLOAD].rate
    }

    /// Whether a job would safely meet both of its limits if it started after `wait`.
    fn can_wait(&self, job: &RemainingJob, wait: f64) -> bool {
        let end = wait + self.alone(job).completion;
        let earliest_limit = job.limits.upload.min(job.limits.completion);
        SAFETY_FACTOR * end < earliest_limit
    }

    /// When the job would end without other jobs.
    pub fn alone(&self, job: &RemainingJob) -> EndTimes {
        let concurrent_jobs = 1.0;
        let time = |stage: usize| self.capacities[stage].time(job.amounts[stage], concurrent_jobs);
        let upload = time(UPLOAD);
        EndTimes { upload, completion: upload + time(WORK) + time(DOWNLOAD) }
    }

    /// When each job ends if they all run together.
    fn simulate(&self, jobs: &[RemainingJob]) -> Vec<EndTimes> {
        let mut amounts_left: Vec<_> = jobs.iter().map(|job| job.amounts).collect();
        let mut ends = vec![EndTimes::default(); jobs.len()];
        let mut elapsed = 0.0;
        // Each step advances the time until the next job completes a stage.
        for _ in 0..STAGES * jobs.len() {
            let paces = self.paces(&amounts_left);
            let times = amounts_left.iter().filter_map(|amounts| time_to_complete_stage(amounts, &paces));
            let Some(step) = times.reduce(f64::min) else { break };
            elapsed += step;

            for (amounts, job_ends) in amounts_left.iter_mut().zip(&mut ends) {
                let Some(stage) = current_stage(amounts) else { continue };
                amounts[stage] -= step / paces[stage];
                // Each step overwrites these ends, so the last step that works on the job or its upload sets them.
                job_ends.completion = elapsed;
                if stage == UPLOAD {
                    job_ends.upload = elapsed;
                }
            }
        }
        ends
    }

    /// Returns each stage's *pace*: the seconds that one job needs per unit, given how many jobs now share the stage.
    fn paces(&self, amounts_left: &[[f64; STAGES]]) -> [f64; STAGES] {
        let mut jobs_in_stage = [0.0; STAGES];
        for stage in amounts_left.iter().filter_map(current_stage) {
            jobs_in_stage[stage] += 1.0;
        }
        let one_unit = 1.0;
        std::array::from_fn(|stage| self.capacities[stage].time(one_unit, jobs_in_stage[stage]))
    }
}

/// Returns a job's first incomplete stage, or `None` if the job has ended.
fn current_stage(amounts: &[f64; STAGES]) -> Option<usize> {
    amounts.iter().position(|amount| *amount > NEGLIGIBLE_AMOUNT)
}

fn time_to_complete_stage(amounts: &[f64; STAGES], paces: &[f64; STAGES]) -> Option<f64> {
    let stage = current_stage(amounts)?;
    Some(amounts[stage] * paces[stage])
}

/// Whether adding a new job would cause a job to miss its `limit`. That job ends at `alone` if it has the link to
/// itself, at `before` without the new job, and at `after` with the new job.
fn is_made_late(alone: f64, before: f64, after: f64, limit: f64, load: LinkLoad) -> bool {
    let is_delayed = after > before * MIN_DELAY_FACTOR;
    // A job that was already far beyond its limit is not worth protecting.
    let had_a_chance = before < SAFETY_FACTOR * limit;
    // Only the time that sharing adds is uncertain, so the safety factor applies only to that part.
    let sharing_delay = after - alone;
    let safety_factor = match load {
        // No job has to fail, so allow for the worst case: this job's rate swings down while the others' swing up.
        LinkLoad::Servable => SAFETY_FACTOR * SAFETY_FACTOR,
        // Jobs fail anyway, and an idle link would cost more of them than a rare late one.
        LinkLoad::Overloaded => SAFETY_FACTOR,
    };
    let safety_margin = (safety_factor - 1.0) * sharing_delay;
    let may_miss_limit = after + safety_margin > limit;
    is_delayed && had_a_chance && may_miss_limit
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_job_must_leave_a_running_one_its_safety_margin() {
        let capacities =
            [(128.0, 1.0), (4.0, 4.0), (256.0, 1.0)].map(|(rate, connections)| Capacity { rate, connections });
        let forecast = Forecast { capacities };
        let job =
            |amounts, completion| RemainingJob { amounts, limits: EndTimes { upload: NO_TIME_LIMIT, completion } };
        let jobs = |deadline| [job([128.0, 1.0, 256.0], deadline), job([384.0, 3.0, 512.0], NO_TIME_LIMIT)];
        let ends: Vec<_> = forecast.simulate(&jobs(5.0)).iter().map(|end| (end.upload, end.completion)).collect();
        assert_eq!(ends, [(2.0, 4.0), (4.0, 9.0)]);

        // Sharing delays the first job by 1 s. Its margin is 1.25 times that, or half of it under overload.
        for (load, needed) in [(LinkLoad::Servable, 5.25), (LinkLoad::Overloaded, 4.5)] {
            assert!(forecast.is_safe(&jobs(needed + 0.1), load));
            assert!(!forecast.is_safe(&jobs(needed - 0.1), load));
        }
    }
}
