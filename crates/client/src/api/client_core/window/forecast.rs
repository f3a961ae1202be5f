//! Predicts when transfers end, if they share the link equally. Sizes are in bytes, and times in seconds from now.

/// Transfers do not share a link exactly equally: TCP's rate swings by this factor around a connection's fair share.
pub const SAFETY_FACTOR: f64 = 1.5;

/// What is left of a job.
#[derive(Clone, Copy, Debug)]
pub struct Remainder {
    /// The upload, the time on a worker, and the download.
    pub stages: [f64; 3],
    /// The time limits of the upload and of the whole job.
    pub limits: [f64; 2],
}

/// For each stage, the total rate and the number of jobs that it needs.
pub struct Forecast(pub [(f64, f64); 3]);

impl Forecast {
    /// The time of a stage that is shared by this many jobs.
    pub fn stage_time(&self, stage: usize, amount: f64, jobs: f64) -> f64 {
        amount * jobs.max(self.0[stage].1) / self.0[stage].0
    }

    /// When the upload and the whole job would end without other jobs.
    pub fn alone(&self, job: &Remainder) -> [f64; 2] {
        let [upload, work, download] = [0, 1, 2].map(|stage| self.stage_time(stage, job.stages[stage], 1.0));
        [upload, upload + work + download]
    }

    /// Whether the last of these jobs would meet its limits, without making another one miss them.
    pub fn is_safe(&self, jobs: &[Remainder]) -> bool {
        let Some((new, running)) = jobs.split_last() else { return true };
        let serial: f64 = jobs.iter().map(|job| job.stages[0] / self.0[0].0 + job.stages[2] / self.0[2].0).sum();
        if jobs.iter().all(|job| SAFETY_FACTOR * (serial + self.alone(job)[1]) < job.limits[0].min(job.limits[1])) {
            return true;
        }
        // Playing the jobs forward takes quadratic time, and one more among 50 delays the others by only 2%.
        if running.len() > 50 {
            return SAFETY_FACTOR * serial.max(self.alone(new)[1]) < new.limits[1];
        }
        let (mut before, after) = (self.ends(running), self.ends(jobs));
        before.push(self.alone(new));
        let is_made_late = |index: usize, limit: usize| {
            let (before, after, job) = (before[index][limit], after[index][limit], &jobs[index]);
            let cautious = after + (SAFETY_FACTOR - 1.0) * (after - self.alone(job)[limit]);
            after > before * 1.01 && cautious > job.limits[limit] && before < SAFETY_FACTOR * job.limits[limit]
        };
        after[running.len()][1] <= new.limits[1]
            && !(0..jobs.len()).any(|index| is_made_late(index, 0) || is_made_late(index, 1))
    }

    /// When each job's upload and the whole job end.
    fn ends(&self, jobs: &[Remainder]) -> Vec<[f64; 2]> {
        let (mut left, mut ends) = (Vec::from_iter(jobs.iter().map(|job| job.stages)), vec![[0.0; 2]; jobs.len()]);
        let stage_of = |stages: &[f64; 3]| stages.iter().position(|amount| *amount > 1e-3);
        let mut time = 0.0;
        // Each step ends a stage of at least one job.
        for _ in 0..3 * jobs.len() {
            let mut sharing = [0.0; 3];
            left.iter().filter_map(stage_of).for_each(|stage| sharing[stage] += 1.0);
            let paces = [0, 1, 2].map(|stage| self.stage_time(stage, 1.0, sharing[stage]));
            let times = left.iter().filter_map(|stages| stage_of(stages).map(|stage| stages[stage] * paces[stage]));
            let Some(step) = times.reduce(f64::min) else { break };
            for (stages, ends) in left.iter_mut().zip(&mut ends) {
                let Some(stage) = stage_of(stages) else { continue };
                ends[stage.min(1)..].fill(time + step);
                stages[stage] -= step / paces[stage];
            }
            time += step;
        }
        ends
    }
}
