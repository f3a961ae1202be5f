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

use image_cloud_base::protocol::state_sync::END_OF_FAILURE;
use image_cloud_base::protocol::status::NodeState;
use image_cloud_base::signals::{Interrupt, StopSignals};
use image_cloud_base::time::now;
use tokio::sync::{Mutex, mpsc};

use crate::actor::StopCommanded;
use crate::raft::RaftNode;
use crate::services::Node;

/// Timeout for the leadership transfer, which usually takes a few milliseconds. If it fails, the peers elect a leader
/// after this node exits.
const HAND_OVER_LIMIT: Duration = Duration::from_secs(1);

/// A load balancer is assumed to be present after this many readiness probes, if the last one is within `ASKED_LATELY`.
const ASKS: u64 = 3;
const ASKED_LATELY: Duration = Duration::from_secs(15);

/// Timeout for writes accepted before the leadership transfer. The new leader commits them, so this node must stay
/// connected to it.
const WRITES_LIMIT: Duration = Duration::from_secs(1);

/// Shuts the node down gracefully. Returns whether the process must exit: either `is_told` was set or a signal arrived
/// during shutdown.
///
/// If the process is already exiting, a further signal aborts the shutdown without finishing the jobs.
pub async fn leave(
    node: &Node,
    why: &'static str,
    (finish, drain): (Duration, Duration),
    signals: &mut StopSignals,
    mut is_told: bool,
) -> bool {
    let leaving = async { tokio::join!(leave_in_order(node, why, finish), let_others_notice(node, drain)) };
    tokio::pin!(leaving);
    loop {
        tokio::select! {
            _ = &mut leaving => return is_told,
            _ = signals.next() => if std::mem::replace(&mut is_told, true) {
                log::info!("node {}: told so again, stops without finishing its jobs", node.shared.node());
                return true;
            },
        }
    }
}

/// Keeps serving for `drain` if a load balancer is probing readiness, because it sends requests until a probe fails.
async fn let_others_notice(node: &Node, drain: Duration) {
    let (times, last) = *node.shared.asked_ready.lock();
    if times >= ASKS && now().since(last) < ASKED_LATELY {
        tokio::time::sleep(drain).await;
    }
}

/// Waits up to one second for the leadership transfer, one more for pending writes, and `finish` for running jobs.
async fn leave_in_order(node: &Node, why: &'static str, finish: Duration) {
    if node.shared.view().state == NodeState::Failed {
        return;
    }
    let (me, raft) = (node.shared.node(), &node.ledger.raft);
    let mut views = raft.views();
    let handing_over = async {
        // If the mailbox is closed or Raft has stopped, this node is not the leader.
        if node.actor.send(StopCommanded(why)).await.unwrap_or(false) {
            let _ = views.wait_for(|view| view.leader.is_some_and(|leader| leader != me)).await;
        }
    };
    tokio::select! {
        in_time = tokio::time::timeout(HAND_OVER_LIMIT, handing_over) => if in_time.is_err() {
            log::warn!("node {me}: nobody took over within {} ms: stops as leader", HAND_OVER_LIMIT.as_millis());
        },
        () = is_the_last(raft) => log::info!("node {me}: the other nodes have stopped"),
    }
    if tokio::time::timeout(WRITES_LIMIT, raft.writes_answered()).await.is_err() {
        log::warn!(
            "node {me}: writes are not answered after {} ms: whoever sent them asks the next leader",
            WRITES_LIMIT.as_millis()
        );
    }
    if tokio::time::timeout(finish, node.desk.idle()).await.is_err() {
        log::warn!("node {me}: jobs are left after {} s (jobs.finish_s): they are dropped", finish.as_secs_f64());
    }
}

/// Resolves when no other voter responds, e.g. during a cluster-wide shutdown. Leadership cannot be transferred then.
async fn is_the_last(raft: &RaftNode) {
    loop {
        tokio::time::sleep(Duration::from_millis(50)).await;
        let voters = raft.group().membership().voters;
        if raft.group().answering(&voters).await.len() <= 1 {
            return;
        }
    }
}

/// The parent process, which holds this process's stdin open. EOF means that it has exited.
#[derive(Clone)]
pub struct Parent(Arc<Mutex<mpsc::Receiver<String>>>);

impl Parent {
    /// Starts reading stdin on a detached thread. Tokio's stdin would block runtime shutdown until the next line
    /// arrives.
    pub fn listen() -> Parent {
        let (sender, receiver) = mpsc::channel(8);
        std::thread::spawn(move || {
            for line in std::io::stdin().lines() {
                let Ok(line) = line else { return };
                if sender.blocking_send(line).is_err() {
                    return;
                }
            }
        });
        Parent(Arc::new(Mutex::new(receiver)))
    }
}

/// Resolves with the reason when the process must exit.
///
/// A node ignores the network during a simulated failure, so its parent can end the failure by writing the line
/// `recover` to stdin.
pub async fn told_to_stop(
    signals: &mut StopSignals,
    parent: Option<&Parent>,
    end_failure: impl AsyncFn(),
) -> &'static str {
    let orphaned = async {
        let Some(Parent(lines)) = parent else { return std::future::pending().await };
        let mut lines = lines.lock().await;
        while let Some(line) = lines.recv().await {
            if line == END_OF_FAILURE {
                end_failure().await;
            }
        }
    };
    tokio::select! {
        came = signals.next() => match came {
            Interrupt::Interrupted => "interrupted",
            Interrupt::Terminated => "told to stop",
        },
        () = orphaned => "its parent is gone",
    }
}
