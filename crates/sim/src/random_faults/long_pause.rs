//! Pauses one process of a healed cluster for minutes or days, amid the writes of [`LateWrites`].
//!
//! A copy of a write that waits through the pause is *late*: it could be applied a second time. [`LateWriteRules`]
//! selects the defenses against that.

use std::time::Duration;

use image_cloud_core::pause_detector::MIN_PAUSE;
use image_cloud_node::raft::handle::REQUEST_TIMEOUT;
use image_cloud_protocol::cluster_version::ClusterVersion;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;

use super::faults::{names, pick};
use super::liveness::PROGRESS_TIMEOUT;
use super::{Checked, Run};
use crate::invariants::{InvariantViolation, RaftInvariant};
use crate::late_writes::{LateWriteRules, LateWrites, PauseKind, ProcessId, START_WINDOW};
use crate::runtime::now;

const MIN_PAUSE_SECONDS: u64 = 15;
const MAX_SIMULATED_SECONDS: u64 = 180;
const WEEK_SECONDS: u64 = 7 * 86_400;

/// The process that is paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sleeper {
    Coordinator,
    Follower,
    Client,
}

#[derive(Clone, Copy, Debug)]
pub struct LongPause {
    pub sleeper: Sleeper,
    pub kind: PauseKind,
    pub length: Duration,
    /// Whether to skip the rest of the pause once the other processes are idle, instead of simulating their heartbeats.
    pub skips_idle_time: bool,
    pub rules: LateWriteRules,
}

impl LongPause {
    /// Draws a pause and the rules against late writes: either a single rule that must suffice, or all three.
    pub(super) fn random(rng: &mut SmallRng) -> LongPause {
        let sleeper = pick(rng, &[Sleeper::Coordinator, Sleeper::Follower, Sleeper::Client]);
        // Only the paused side defends itself: either the nodes or the client.
        let sleeper_rule = LateWriteRules {
            ledger_remembers: false,
            nodes_check_pauses: sleeper != Sleeper::Client,
            clients_limit_retries: sleeper == Sleeper::Client,
        };
        let ledger_rule = LateWriteRules { ledger_remembers: true, ..LateWriteRules::default() };
        let all_rules =
            LateWriteRules { ledger_remembers: true, nodes_check_pauses: true, clients_limit_retries: true };
        let skips_idle_time = rng.random_bool(0.9);
        let max_seconds =
            if skips_idle_time { pick(rng, &[MAX_SIMULATED_SECONDS, WEEK_SECONDS]) } else { MAX_SIMULATED_SECONDS };
        LongPause {
            sleeper,
            kind: pick(rng, &[PauseKind::Signal, PauseKind::Lid]),
            length: Duration::from_secs(rng.random_range(MIN_PAUSE_SECONDS..max_seconds)),
            skips_idle_time,
            // `sleeper_rule` is listed twice, which makes it twice as likely.
            rules: pick(rng, &[sleeper_rule, sleeper_rule, ledger_rule, all_rules]),
        }
    }
}

impl Run {
    /// Runs the pause, and checks that no write is applied twice and no acknowledged write is lost.
    pub(super) async fn check_long_pause(&mut self, pause: LongPause) -> Checked {
        self.add_to_transcript(&format!("# {pause:?}"));
        if pause.rules.ledger_remembers {
            self.finish_upgrade().await?;
        }
        let targets = self.targets_with_sleeper_first(pause.sleeper);
        let first_target = targets[0];
        let paused_process =
            if pause.sleeper == Sleeper::Client { ProcessId::Client } else { ProcessId::Node(first_target) };
        let writes = LateWrites::start(&self.world, pause.rules, &targets);
        self.wait(START_WINDOW / 2).await?;

        let paused_at = now();
        // A node is paused in two steps: `writes.pause` suspends its handling of these writes, and the script command
        // suspends the rest of its process. The client needs only the first step.
        writes.pause(paused_process);
        if let ProcessId::Node(node) = paused_process {
            self.execute(&format!("pause {}", names(&[node]))).await;
            // The client is still running, and retries its writes on the other nodes.
            self.wait_for_writes(&writes).await?;
        }
        // Wait until the other nodes' requests have timed out, and they have seen a gap in the heartbeats.
        self.wait(REQUEST_TIMEOUT.max(MIN_PAUSE)).await?;
        let idle_time = pause.length.saturating_sub(now().since(paused_at));
        let skipped = if pause.skips_idle_time { idle_time } else { Duration::ZERO };
        self.wait(idle_time - skipped).await?;
        self.world.skip_ledger_time(skipped);

        writes.resume(paused_process, pause.kind, skipped);
        if let ProcessId::Node(node) = paused_process {
            self.execute(&format!("resume {}", names(&[node]))).await;
        }
        self.wait_for_writes(&writes).await?;
        // Give the late copies time to be applied.
        self.wait(REQUEST_TIMEOUT).await?;
        self.check_convergence().await?;
        self.stats.has_long_pause = true;

        let (leader, _) = self.world.leader().expect("a converged cluster has a leader");
        let (group, _) = self.world.running_group(leader).expect("the leader is running");
        let result = writes.check(group.machine().applied().state.ledger());
        result.map_err(|details| InvariantViolation::new(RaftInvariant::AppliedOnce, details))
    }

    fn targets_with_sleeper_first(&mut self, sleeper: Sleeper) -> Vec<usize> {
        let leader = self.world.leader().map(|(leader, _)| leader);
        let mut targets = self.active_voters();
        targets.shuffle(&mut self.rng);
        // `false` sorts first, so these keys move the leader to the front and to the back, respectively.
        match sleeper {
            Sleeper::Coordinator => targets.sort_by_key(|node| Some(*node) != leader),
            Sleeper::Follower => targets.sort_by_key(|node| Some(*node) == leader),
            Sleeper::Client => {}
        }
        targets
    }

    async fn wait_for_writes(&mut self, writes: &LateWrites) -> Checked {
        let are_finished = |_: &Run| writes.are_finished();
        self.expect_within(PROGRESS_TIMEOUT, RaftInvariant::Progress, "the writes did not end", are_finished).await
    }

    /// Raises the cluster version so that the ledger remembers old writes. Repeats the `upgrade` command,
    /// because a leadership transfer may lose it.
    async fn finish_upgrade(&mut self) -> Checked {
        for _second in 0..PROGRESS_TIMEOUT.as_secs() {
            if let Some((leader, _)) = self.world.leader() {
                self.execute(&format!("upgrade {}", names(&[leader]))).await;
            }
            if self.wait_until(Duration::from_secs(1), Run::is_any_node_upgraded).await? {
                return Ok(());
            }
        }
        Err(InvariantViolation::new(RaftInvariant::Progress, "the upgrade did not finish".to_owned()))
    }

    fn is_any_node_upgraded(&self) -> bool {
        let mut groups = self.world.slots().filter_map(|node| self.world.running_group(node));
        groups.any(|(group, _)| group.machine().applied().state.cluster_version() >= ClusterVersion::WRITE_HISTORY)
    }
}
