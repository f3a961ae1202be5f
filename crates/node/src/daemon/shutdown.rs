//! Graceful shutdown, which lets a node restart without losing requests.
//!
//! 1. SIGTERM or Ctrl-C sets the state to Stopping. The node rejects new jobs, and its peers neither assign jobs to it
//!    nor elect it.
//! 2. A coordinator transfers leadership to the best ready voter. This usually takes a few milliseconds and times out
//!    after one second.
//! 3. The node waits up to one more second for its pending writes to complete.
//! 4. It keeps voting while it finishes its accepted jobs (for at most `jobs.finish_s`), and then exits.
//!
//! A second signal, at least 500 ms after the first, exits without finishing the jobs. `client shutdown` follows the
//! same steps, but the process enters standby (`standby.rs`) instead of exiting.

use std::sync::Arc;
use std::time::Duration;

use image_cloud_base::signals::{ShutdownSignal, ShutdownSignalListener};
use image_cloud_base::terminal::detect_terminals;
use image_cloud_base::time::now;
use image_cloud_protocol::state_sync::{RECOVER_COMMAND, STOP_COMMAND};
use image_cloud_protocol::status::NodeState;
use tokio::sync::{Mutex, mpsc};

use crate::actor::StopNode;
use crate::raft::RaftNode;
use crate::services::Node;

/// Timeout for the leadership transfer, which usually takes a few milliseconds. If it fails, the peers elect a leader
/// after this node exits.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// A load balancer is assumed to be present after this many readiness probes, if the last one is within
/// `READINESS_PROBE_WINDOW`.
const MIN_READINESS_PROBES: u64 = 3;
const READINESS_PROBE_WINDOW: Duration = Duration::from_secs(15);

/// Timeout for writes accepted before the leadership transfer. The new leader commits them, so this node must stay
/// connected to it.
const PENDING_WRITES_TIMEOUT: Duration = Duration::from_secs(1);

const VOTER_POLL_INTERVAL: Duration = Duration::from_millis(50);

const MAX_QUEUED_STDIN_LINES: usize = 8;

const TERMINATION_REASON: &str = "termination requested";

pub struct ShutdownSettings {
    /// How long accepted jobs may take to finish.
    pub finish_timeout: Duration,
    /// How long the node keeps serving behind a load balancer.
    pub drain_delay: Duration,
}

/// What the process does once the node has shut down.
#[derive(Clone, Copy, PartialEq)]
pub enum AfterShutdown {
    /// A signal or the parent process has requested the exit.
    Exit,
    /// No exit was requested, so the caller continues, e.g. by entering standby.
    Continue,
}

/// Shuts the node down gracefully, and returns what the process must do next.
///
/// A signal during the shutdown changes `next_step` to `Exit`. If it already is `Exit`, the signal aborts the shutdown
/// without finishing the jobs.
pub async fn shut_down(
    node: &Node,
    reason: &'static str,
    settings: ShutdownSettings,
    signals: &mut ShutdownSignalListener,
    mut next_step: AfterShutdown,
) -> AfterShutdown {
    let ShutdownSettings { finish_timeout, drain_delay } = settings;
    let shutdown =
        async { tokio::join!(stop_gracefully(node, reason, finish_timeout), drain_load_balancer(node, drain_delay)) };
    tokio::pin!(shutdown);
    loop {
        tokio::select! {
            _ = &mut shutdown => return next_step,
            _ = signals.next() => {
                if next_step == AfterShutdown::Exit {
                    log::info!("node {}: received another signal, stopping without finishing jobs", node.shared.node());
                    return AfterShutdown::Exit;
                }
                next_step = AfterShutdown::Exit;
            }
        }
    }
}

/// Keeps serving for `drain_delay` if a load balancer is probing readiness, because it sends requests until a probe
/// fails.
async fn drain_load_balancer(node: &Node, drain_delay: Duration) {
    let (probe_count, last_probe) = *node.shared.asked_ready.lock();
    let has_load_balancer = probe_count >= MIN_READINESS_PROBES && now().since(last_probe) < READINESS_PROBE_WINDOW;
    if has_load_balancer {
        tokio::time::sleep(drain_delay).await;
    }
}

/// Waits up to one second for the leadership transfer, one more for pending writes, and `finish_timeout` for running
/// jobs.
async fn stop_gracefully(node: &Node, reason: &'static str, finish_timeout: Duration) {
    // During a simulated failure, the node ignores the network, so it has nothing to wait for.
    if node.shared.view().state == NodeState::Failed {
        return;
    }
    let node_id = node.shared.node();
    let raft = &node.raft;
    let mut views = raft.views();
    let transfer = async {
        // Errors mean that the actor or Raft has already stopped, so there is no transfer to wait for.
        let should_wait_for_transfer = node.actor.send(StopNode(reason)).await.unwrap_or(false);
        if should_wait_for_transfer {
            let _ = views.wait_for(|view| view.leader.is_some_and(|leader| leader != node_id)).await;
        }
    };
    tokio::select! {
        result = tokio::time::timeout(LEADERSHIP_TRANSFER_TIMEOUT, transfer) => {
            if result.is_err() {
                let timeout_ms = LEADERSHIP_TRANSFER_TIMEOUT.as_millis();
                log::warn!("node {node_id}: leadership transfer timed out after {timeout_ms} ms, stopping as leader");
            }
        }
        () = wait_until_last_voter(raft) => log::info!("node {node_id}: all other nodes have stopped"),
    }

    if tokio::time::timeout(PENDING_WRITES_TIMEOUT, raft.wait_for_pending_writes()).await.is_err() {
        log::warn!(
            "node {node_id}: writes still pending after {} ms; clients will retry on the next leader",
            PENDING_WRITES_TIMEOUT.as_millis()
        );
    }
    if tokio::time::timeout(finish_timeout, node.jobs.idle()).await.is_err() {
        log::warn!("node {node_id}: dropping unfinished jobs after {} s (jobs.finish_s)", finish_timeout.as_secs_f64());
    }
}

/// Resolves when no other voter responds, e.g. during a cluster-wide shutdown. Leadership cannot be transferred then.
async fn wait_until_last_voter(raft: &RaftNode) {
    loop {
        tokio::time::sleep(VOTER_POLL_INTERVAL).await;
        let voters = raft.group().membership().voters;
        // The reachable members include this node.
        if raft.group().reachable_members(&voters).await.len() <= 1 {
            return;
        }
    }
}

/// The parent process, which holds this process's stdin open. EOF means that it has exited.
#[derive(Clone)]
pub struct ParentProcess(Arc<Mutex<mpsc::Receiver<String>>>);

impl ParentProcess {
    /// Starts reading stdin on a detached thread. Tokio's stdin would block runtime shutdown until the next line
    /// arrives.
    pub fn listen() -> ParentProcess {
        detect_terminals();
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_STDIN_LINES);
        std::thread::spawn(move || {
            for line in std::io::stdin().lines() {
                let Ok(line) = line else { return };
                if sender.blocking_send(line).is_err() {
                    return;
                }
            }
        });
        ParentProcess(Arc::new(Mutex::new(receiver)))
    }

    /// Returns the reason to exit, after `stop` or EOF.
    async fn handle_commands(&self, end_simulated_failure: impl AsyncFn()) -> &'static str {
        let mut lines = self.0.lock().await;
        while let Some(line) = lines.recv().await {
            match line.as_str() {
                RECOVER_COMMAND => end_simulated_failure().await,
                STOP_COMMAND => return TERMINATION_REASON,
                _ => {}
            }
        }
        "parent process exited"
    }
}

/// Resolves with the reason when the process must exit.
///
/// A node ignores the network during a simulated failure, so its parent can end the failure by writing the line
/// `recover` to stdin. The line `stop` has the effect of SIGTERM.
pub async fn wait_for_exit_request(
    signals: &mut ShutdownSignalListener,
    parent: Option<&ParentProcess>,
    end_simulated_failure: impl AsyncFn(),
) -> &'static str {
    let parent_request = async {
        let Some(parent) = parent else { return std::future::pending().await };
        parent.handle_commands(end_simulated_failure).await
    };
    tokio::select! {
        signal = signals.next() => match signal {
            ShutdownSignal::Interrupted => "interrupted",
            ShutdownSignal::Terminated => TERMINATION_REASON,
        },
        reason = parent_request => reason,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn stop_line_and_eof_are_different_exit_requests() {
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_STDIN_LINES);
        let parent = ParentProcess(Arc::new(Mutex::new(receiver)));
        for line in ["unknown", STOP_COMMAND] {
            sender.send(line.to_owned()).await.unwrap();
        }
        drop(sender);
        assert_eq!(parent.handle_commands(async || ()).await, TERMINATION_REASON);
        assert_eq!(parent.handle_commands(async || ()).await, "parent process exited");
    }
}
