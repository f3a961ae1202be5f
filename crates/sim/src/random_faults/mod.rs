//! One seeded run of a whole cluster: bootstrap, random faults, and then the liveness checks of `liveness.rs`.
//! `load.rs` checks jobs, placements and nominations. Some seeds add a pause of minutes or days (`long_pause.rs`).
//!
//! The safety checks hold throughout, and the clients' history must be linearizable.

mod faults;
mod liveness;
mod load;
mod long_pause;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::runtime::SimRuntime;
use image_cloud_core::election::ElectionEffect;
use image_cloud_node::actor::node_core::{NodeCore, NodeCoreEffect};
use image_cloud_protocol::status::NodeState;
use image_cloud_protocol::time::MonotonicTime;
use openraft::AsyncRuntime;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use self::faults::{Scenario, names, random_load};
pub use self::long_pause::{LongPause, Sleeper};
use crate::disk::FsyncMode;
use crate::history::{LinearizabilityError, RecordedKvCall, check_by_commit_index, check_by_search};
use crate::invariants::{InvariantViolation, RaftInvariant};
use crate::jobs::faults::FaultyJobs;
use crate::kv_clients::{InjectedClientBug, SimClients};
use crate::node_cluster::{EffectObserver, SimCluster};
use crate::raft_cluster::{MAX_NODES, SimWorld, index_of, test_write};
use crate::runtime::now;
use crate::script::ScriptedNodes;
use crate::script::trace::Trace;

const CHECK_INTERVAL: Duration = Duration::from_millis(20);

const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(5);

/// Time within which a running member must accept jobs.
const JOBS_TIMEOUT: Duration = Duration::from_secs(5);

/// The trace is moved to the transcript at least this often. Identical lines are merged only within one such batch.
const TRACE_INTERVAL: Duration = Duration::from_secs(2);

/// The longest time that [`write_continuously`] waits for a write, and the longest pause after it.
const MAX_WRITE_GAP_MICROS: u64 = 100_000;

/// `check_by_search` is skipped if more writes than this have an unknown outcome, because each multiplies its cost.
const MAX_UNKNOWN_WRITES: usize = 10;

/// One seed in this many has a long pause, which nearly doubles its cost.
const SEEDS_PER_LONG_PAUSE: u64 = 8;

type Checked<T = ()> = Result<T, InvariantViolation>;

/// A deliberate bug, which the checks must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    FalseFsync,
    Client(InjectedClientBug),
}

/// What a run's transcript shows, apart from its commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TraceLevel {
    None,
    Events,
    Messages,
}

/// What a run has exercised.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RunStats {
    /// A hash of the times and results of all calls and commits.
    pub fingerprint: u64,
    pub commits: usize,
    pub terms: u64,
    pub completed_jobs: usize,
    pub has_checked_nomination: bool,
    pub has_changed_members: bool,
    pub has_long_pause: bool,
    /// Whether the run has checked the progress of one majority.
    pub has_majority: bool,
    /// Time until the client of that majority completed its write and its read.
    pub recovery_time: Duration,
}

pub struct RunOutcome {
    pub result: Checked<RunStats>,
    /// The run in the form of an election script.
    pub transcript: Vec<String>,
}

/// Runs one seed. The trace level does not affect the result.
pub fn simulate(seed: u64, bug: Option<InjectedBug>, level: TraceLevel) -> RunOutcome {
    let mut rng = SmallRng::seed_from_u64(seed);
    let scenario = if bug.is_some() { Scenario::for_injected_bug() } else { Scenario::random(&mut rng) };
    let has_long_pause = bug.is_none() && seed.is_multiple_of(SEEDS_PER_LONG_PAUSE);
    // The pause has its own generator, so that it does not change the seed's other draws.
    let long_pause = has_long_pause.then(|| LongPause::random(&mut SmallRng::seed_from_u64(!seed)));
    run_plan(seed, rng, Plan { scenario, bug, long_pause, checks_liveness: bug.is_none() }, level)
}

/// Runs one long pause in a cluster without other faults.
pub fn simulate_pause(seed: u64, pause: LongPause) -> RunOutcome {
    let plan =
        Plan { scenario: Scenario::without_faults(), bug: None, long_pause: Some(pause), checks_liveness: false };
    run_plan(seed, SmallRng::seed_from_u64(seed), plan, TraceLevel::None)
}

struct Plan {
    scenario: Scenario,
    bug: Option<InjectedBug>,
    long_pause: Option<LongPause>,
    checks_liveness: bool,
}

fn run_plan(seed: u64, mut rng: SmallRng, plan: Plan, level: TraceLevel) -> RunOutcome {
    let Plan { scenario, bug, long_pause, checks_liveness } = plan;
    let fsync_mode = if bug == Some(InjectedBug::FalseFsync) { FsyncMode::Lossy } else { FsyncMode::Durable };
    let client_bug = if let Some(InjectedBug::Client(bug)) = bug { bug } else { InjectedClientBug::None };
    let mut world = SimWorld::with_size(scenario.size, rng.random(), fsync_mode);
    let trace = Arc::new(Trace::passive());
    if level == TraceLevel::Messages {
        world = world.with_network(trace.clone());
    }
    let transfers = Transfers::default();
    let campaigns = Campaigns::default();
    let observer = observe_effects(level, trace.clone(), transfers.clone(), campaigns.clone());
    let disabled_rules = Vec::new();
    let cluster = SimCluster::new(world, disabled_rules, Some(observer));
    let mut run = Run {
        transcript: vec![format!("# {scenario:?}"), format!("nodes {}", scenario.size)],
        clients: SimClients::new(cluster.clone(), client_bug),
        world: cluster.world.clone(),
        nodes: ScriptedNodes { cluster, trace },
        scenario,
        rng,
        transfers,
        campaigns,
        keep_writing: Arc::default(),
        recovering_since: [None; MAX_NODES],
        traced_until: MonotonicTime::default(),
        stats: RunStats::default(),
    };
    let result = SimRuntime::with_seed(seed).block_on(async {
        let result = run.run_phases(checks_liveness, long_pause).await;
        run.execute("status").await;
        result
    });
    // Break the reference cycle between the nodes and the world.
    run.world.release();
    RunOutcome { result: result.map(|()| run.stats), transcript: run.transcript }
}

/// Returns an observer that records the nodes' transfers and campaigns, and traces their effects.
fn observe_effects(level: TraceLevel, trace: Arc<Trace>, transfers: Transfers, campaigns: Campaigns) -> EffectObserver {
    Arc::new(move |_, index, effect| {
        if let NodeCoreEffect::Election(ElectionEffect::Transfer { to, .. }) = effect {
            transfers.lock().unwrap().push((index, index_of(to.node)));
        }
        if let NodeCoreEffect::Election(ElectionEffect::Campaign { .. }) = effect {
            campaigns.lock().unwrap().push(index);
        }
        if level != TraceLevel::None {
            trace.record(index, effect);
        }
    })
}

/// The source and target of each leadership transfer that the election has requested.
type Transfers = Arc<Mutex<Vec<(usize, usize)>>>;

/// The nodes that have started a campaign to become leader, in order.
type Campaigns = Arc<Mutex<Vec<usize>>>;

/// The state of one run. The sibling files add their checks as further methods.
struct Run {
    scenario: Scenario,
    rng: SmallRng,
    nodes: ScriptedNodes,
    world: SimWorld,
    clients: SimClients,
    transfers: Transfers,
    campaigns: Campaigns,
    /// [`write_continuously`] runs while this is `true`.
    keep_writing: Arc<Mutex<bool>>,
    /// Since when each voter has been Recovering, and so has rejected jobs.
    recovering_since: [Option<MonotonicTime>; MAX_NODES],
    transcript: Vec<String>,
    traced_until: MonotonicTime,
    stats: RunStats,
}

impl Run {
    async fn run_phases(&mut self, checks_liveness: bool, long_pause: Option<LongPause>) -> Checked {
        self.bootstrap().await?;
        let initial_voters = self.world.voter_sets();
        self.start_workload().await?;
        self.inject_faults().await?;

        if checks_liveness {
            self.stats.has_majority = self.check_one_majority().await?;
        }
        // Lost disks can leave no majority at all.
        let can_converge = self.choose_majority().is_some();
        if can_converge {
            self.check_convergence().await?;
            self.check_job_shares().await?;
        }

        let calls = self.clients.history();
        // `check_convergence` includes a read of all keys.
        let has_final_read = can_converge;
        check_linearizability(&calls, has_final_read)
            .map_err(|error| InvariantViolation::new(RaftInvariant::Linearizability, error.0))?;
        let mut hasher = DefaultHasher::new();
        (format!("{calls:?}"), self.world.acknowledged_writes()).hash(&mut hasher);
        self.stats = RunStats {
            fingerprint: hasher.finish(),
            commits: self.world.acknowledged_writes().len(),
            terms: self.world.leader().map_or(0, |(_, leadership)| leadership.term.0),
            has_changed_members: self.world.voter_sets() != initial_voters,
            ..self.stats
        };

        if can_converge && let Some(pause) = long_pause {
            self.check_long_pause(pause).await?;
        }
        if can_converge && checks_liveness {
            self.check_choices_by_load().await?;
        }
        Ok(())
    }

    async fn bootstrap(&mut self) -> Checked {
        self.nodes.trace.restart_clock();
        self.traced_until = now();
        if self.scenario.uses_raft_strategy {
            self.execute("strategy raft").await;
        }
        if self.scenario.transfers_quickly {
            self.execute("hold 300ms cooldown 250ms").await;
        }
        let loads: Vec<_> =
            self.world.slots().map(|index| format!("n{}={}", index + 1, random_load(&mut self.rng))).collect();
        self.execute(&format!("load {}", loads.join(" "))).await;
        let initial: Vec<usize> = (0..self.scenario.size).collect();
        self.execute(&format!("start {}", names(&initial))).await;
        let has_started =
            |run: &Run| initial.iter().all(|index| run.node_satisfies(*index, |core| core.raft.applied > 0));
        self.expect_within(BOOTSTRAP_TIMEOUT, RaftInvariant::Progress, "the cluster did not bootstrap", has_started)
            .await?;
        let gap = self.scenario.draw_gap(&mut self.rng);
        self.wait(gap).await
    }

    async fn start_workload(&mut self) -> Checked {
        if self.scenario.has_busy_clients {
            self.clients.start();
            *self.keep_writing.lock().unwrap() = true;
            SimRuntime::spawn(write_continuously(self.world.clone(), self.keep_writing.clone()));
        }
        if self.scenario.has_jobs {
            let jobs = FaultyJobs::random(now(), &mut self.rng, self.world.slots().len());
            *self.nodes.cluster.jobs.lock().unwrap() = Some(jobs);
            self.wait(Duration::from_secs(1)).await?;
        }
        Ok(())
    }

    async fn inject_faults(&mut self) -> Checked {
        // Time passes after each of the first steps. The remaining steps form a burst, all at the same instant.
        let spaced_steps = self.scenario.steps;
        let burst_steps = self.scenario.burst;
        for step in 0..spaced_steps + burst_steps {
            self.inject_job_fault();
            if let Some(command) = self.scenario.next_command(&mut self.rng, &self.nodes.cluster) {
                self.execute(&command).await;
            }
            let gap = if step < spaced_steps { self.scenario.draw_gap(&mut self.rng) } else { Duration::ZERO };
            self.wait(gap).await?;
        }
        // Finally, break random links and disks all over the cluster.
        for command in self.scenario.draw_scattered_faults(&mut self.rng, &self.world) {
            self.execute(&command).await;
        }
        Ok(())
    }

    /// Whether the node is running and satisfies the condition.
    fn node_satisfies(&self, index: usize, condition: impl FnOnce(&NodeCore) -> bool) -> bool {
        self.nodes.cluster.inspect(index, condition) == Some(true)
    }

    /// Executes a script command (see `crate::script`), and adds it and its output to the transcript.
    async fn execute(&mut self, command: &str) {
        self.add_to_transcript(command);
        let output = self.nodes.execute(command).await;
        self.transcript.extend(output);
    }

    /// Appends the pending trace, and then `line`, to the transcript.
    fn add_to_transcript(&mut self, line: &str) {
        self.flush_trace();
        self.transcript.push(line.to_owned());
    }

    fn flush_trace(&mut self) {
        let elapsed = now().since(self.traced_until);
        self.traced_until = now();
        if !elapsed.is_zero() {
            self.transcript.push(format!("wait {}ms", elapsed.as_millis()));
        }
        self.transcript.extend(self.nodes.trace.take_lines());
    }

    async fn wait(&mut self, duration: Duration) -> Checked {
        self.wait_until(duration, |_| false).await?;
        Ok(())
    }

    /// Advances the clock, with the checks that hold at all times. Returns whether `condition` held before the timeout.
    async fn wait_until(&mut self, timeout: Duration, mut condition: impl FnMut(&Run) -> bool) -> Checked<bool> {
        let deadline = now() + timeout;
        loop {
            self.world.check()?;
            self.check_job_availability()?;
            self.run_jobs()?;
            let holds = condition(self);
            if holds || now() >= deadline {
                return Ok(holds);
            }
            if now().since(self.traced_until) >= TRACE_INTERVAL {
                self.flush_trace();
            }
            SimRuntime::sleep(CHECK_INTERVAL.min(deadline.since(now()))).await;
        }
    }

    /// Waits for `condition`, and reports a violation of `invariant` on timeout.
    async fn expect_within(
        &mut self,
        timeout: Duration,
        invariant: RaftInvariant,
        failure: &str,
        condition: impl FnMut(&Run) -> bool,
    ) -> Checked {
        let holds = self.wait_until(timeout, condition).await?;
        if holds { Ok(()) } else { Err(InvariantViolation::new(invariant, format!("{failure} within {timeout:?}"))) }
    }

    /// Checks that no voter stays Recovering, and so rejects jobs, for too long. A node counts as a voter only if its
    /// own log says so, because it has no other way to know.
    fn check_job_availability(&mut self) -> Checked {
        for index in self.world.slots() {
            let member = self.world.member(index);
            let is_recovering_voter = self.node_satisfies(index, |core| {
                core.lifecycle.state() == NodeState::Recovering && core.raft.voters.contains(&member)
            });
            if !is_recovering_voter || self.world.is_paused(index) {
                self.recovering_since[index] = None;
                continue;
            }
            let started_at = *self.recovering_since[index].get_or_insert(now());
            if now().since(started_at) > JOBS_TIMEOUT {
                let details = format!("n{} has been Recovering for {JOBS_TIMEOUT:?}", index + 1);
                return Err(InvariantViolation::new(RaftInvariant::JobAvailability, details));
            }
        }
        Ok(())
    }
}

/// Writes on whichever node is leader.
async fn write_continuously(world: SimWorld, keep_writing: Arc<Mutex<bool>>) {
    let mut number = 0;
    while *keep_writing.lock().unwrap() {
        number += 1;
        if let Some((leader, _)) = world.leader() {
            let write = world.write_and_record(leader, test_write(number));
            let _ = SimRuntime::timeout(Duration::from_micros(MAX_WRITE_GAP_MICROS), write).await;
        }
        let gap_micros = world.random(|rng| rng.random_range(0..MAX_WRITE_GAP_MICROS));
        SimRuntime::sleep(Duration::from_micros(gap_micros)).await;
    }
}

/// Runs the checkers that suit the history. The check by commit index needs the final read of a converged cluster.
fn check_linearizability(calls: &[RecordedKvCall], has_final_read: bool) -> Result<(), LinearizabilityError> {
    if has_final_read {
        check_by_commit_index::check(calls)?;
    }
    let unknown_writes = calls.iter().filter(|call| call.response.is_none() && !call.request.is_read()).count();
    if unknown_writes <= MAX_UNKNOWN_WRITES {
        check_by_search::check(calls)?;
    }
    Ok(())
}
