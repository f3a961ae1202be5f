//! Predicts when transfers end, if they share the link equally. Sizes are in bytes, and times in seconds from now.

/// Transfers do not share a link exactly equally: TCP's rate swings by this factor around a connection's fair share.
pub const SAFETY_FACTOR: f64 = 1.5;

/// Playing the jobs forward takes quadratic time, and one more among this many delays the others by only 2%.
const MAX_PLAYED_JOBS: usize = 50;

/// The stages of a job, as indexes.
pub const UPLOAD: usize = 0;
pub const WORK: usize = 1;
pub const DOWNLOAD: usize = 2;

/// The capacity of each stage.
pub struct Forecast(pub [Capacity; 3]);

#[derive(Clone, Copy, Debug)]
pub struct Capacity {
    pub rate: f64,
    /// The number of concurrent jobs that it takes to reach the rate.
    pub connections: f64,
}

impl Capacity {
    /// Any number of jobs each get one second of work per second.
    pub const UNLIMITED_WORKERS: Capacity = Capacity { rate: 1e9, connections: 1e9 };

    /// The time for one job's `amount`, if this many jobs share the stage.
    fn time(self, amount: f64, jobs: f64) -> f64 {
        amount * jobs.max(self.connections) / self.rate
    }
}

/// What is left of a job.
#[derive(Clone, Copy, Debug)]
pub struct Remainder {
    /// The bytes of the upload, the time on a worker, and the bytes of the download.
    pub stages: [f64; 3],
    pub limits: Ends,
}

/// The ends of a job's upload and of the whole job.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ends {
    pub upload: f64,
    pub job: f64,
}

impl Forecast {
    /// Whether the last of these jobs would meet its limits, without making another one miss them.
    pub fn is_safe(&self, jobs: &[Remainder]) -> bool {
        let Some((new, running)) = jobs.split_last() else { return true };
        let link_time =
            |job: &Remainder| job.stages[UPLOAD] / self.0[UPLOAD].rate + job.stages[DOWNLOAD] / self.0[DOWNLOAD].rate;
        let serial: f64 = jobs.iter().map(link_time).sum();
        let could_go_last =
            |job: &Remainder| SAFETY_FACTOR * (serial + self.alone(job).job) < job.limits.upload.min(job.limits.job);
        if jobs.iter().all(could_go_last) {
            return true;
        }
        if running.len() > MAX_PLAYED_JOBS {
            return SAFETY_FACTOR * serial.max(self.alone(new).job) < new.limits.job;
        }
        let mut before = self.play(running);
        before.push(self.alone(new));
        let after = self.play(jobs);
        for (index, job) in jobs.iter().enumerate() {
            let alone = self.alone(job);
            if is_made_late(alone.upload, before[index].upload, after[index].upload, job.limits.upload)
                || is_made_late(alone.job, before[index].job, after[index].job, job.limits.job)
            {
                return false;
            }
        }
        after[running.len()].job <= new.limits.job
    }

    /// When the job would end without other jobs.
    pub fn alone(&self, job: &Remainder) -> Ends {
        let time = |stage: usize| self.0[stage].time(job.stages[stage], 1.0);
        let upload = time(UPLOAD);
        Ends { upload, job: upload + time(WORK) + time(DOWNLOAD) }
    }

    /// When each job ends if they all run together.
    fn play(&self, jobs: &[Remainder]) -> Vec<Ends> {
        let mut left: Vec<_> = jobs.iter().map(|job| job.stages).collect();
        let mut ends = vec![Ends::default(); jobs.len()];
        let stage_of = |stages: &[f64; 3]| stages.iter().position(|amount| *amount > 1e-3);
        let mut time = 0.0;
        // Each step ends a stage of at least one job.
        for _ in 0..3 * jobs.len() {
            let mut sharing = [0.0; 3];
            for stage in left.iter().filter_map(stage_of) {
                sharing[stage] += 1.0;
            }
            let paces = [UPLOAD, WORK, DOWNLOAD].map(|stage| self.0[stage].time(1.0, sharing[stage]));
            let times = left.iter().filter_map(|stages| stage_of(stages).map(|stage| stages[stage] * paces[stage]));
            let Some(step) = times.reduce(f64::min) else { break };
            time += step;
            for (stages, ends) in left.iter_mut().zip(&mut ends) {
                let Some(stage) = stage_of(stages) else { continue };
                stages[stage] -= step / paces[stage];
                ends.job = time;
                if stage == UPLOAD {
                    ends.upload = time;
                }
            }
        }
        ends
    }
}

/// Whether a new job, which moves an end from `before` to `after`, would be the reason that it misses its limit.
fn is_made_late(alone: f64, before: f64, after: f64, limit: f64) -> bool {
    let is_delayed = after > before * 1.01;
    let had_a_chance = before < SAFETY_FACTOR * limit;
    // Only the time that sharing adds is uncertain.
    let cautious = after + (SAFETY_FACTOR - 1.0) * (after - alone);
    is_delayed && had_a_chance && cautious > limit
}
