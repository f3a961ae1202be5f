//! A planned stop: the node takes no new jobs, hands the lead to another node, and finishes the jobs that it has accepted.
//!
//! So a node can be restarted without losing a request. SIGTERM or Ctrl-C sets its state to Stopping: it refuses jobs, and the others
//! neither place jobs on it nor elect it. If it is the coordinator, it hands over to the best ready voter. That takes a few milliseconds,
//! at most a second. Then it waits at most another second until the writes that it has taken are answered. It still votes while it finishes
//! its jobs (at most `jobs.finish_s`), and then ends. A second signal, at least half a second after the first, ends it without finishing
//! the jobs. `client shutdown` does the same, but the process stays and stands by (`standby.rs`).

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

/// How long the hand-over before a stop may take. It usually takes a few milliseconds. If it fails, the others elect a leader once this
/// node is gone.
const HAND_OVER_LIMIT: Duration = Duration::from_secs(1);

/// How often, and how long ago at most, something must have asked whether the node is ready, to be taken for a load balancer.
const ASKS: u64 = 3;
const ASKED_LATELY: Duration = Duration::from_secs(15);

/// How long the node waits until the writes that it took before the hand-over are answered. The next leader commits them, so this node must
/// still hear it.
const WRITES_LIMIT: Duration = Duration::from_secs(1);

/// Leaves the cluster in order. `is_told` says that the process was already told to end. Returns whether it must end, because of `is_told`
/// or of a signal that came meanwhile. A signal to a process that was already told ends the wait at once, without finishing the jobs.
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

/// Goes on for a while if something asks again and again whether the node is ready: a load balancer sends requests until it has noticed.
async fn let_others_notice(node: &Node, drain: Duration) {
    let (times, last) = *node.shared.asked_ready.lock();
    if times >= ASKS && now().since(last) < ASKED_LATELY {
        tokio::time::sleep(drain).await;
    }
}

/// Takes at most a second for the hand-over, another for the writes that were taken, and `finish` for the jobs.
async fn leave_in_order(node: &Node, why: &'static str, finish: Duration) {
    if node.shared.view().state == NodeState::Failed {
        return;
    }
    let (me, raft) = (node.shared.node(), &node.ledger.raft);
    let mut views = raft.views();
    let handing_over = async {
        // If the mailbox is closed or Raft has ended, this node does not lead.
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

/// Resolves when no other voter answers, for example because all nodes were told to stop. Then nobody can take over.
async fn is_the_last(raft: &RaftNode) {
    loop {
        tokio::time::sleep(Duration::from_millis(50)).await;
        let voters = raft.group().membership().voters;
        if raft.group().answering(&voters).await.len() <= 1 {
            return;
        }
    }
}

/// The process that started this one and keeps its standard input open. When the input ends, the parent is gone.
#[derive(Clone)]
pub struct Parent(Arc<Mutex<mpsc::Receiver<String>>>);

impl Parent {
    /// Starts to read standard input. A separate thread does that, and nobody waits for it: tokio's standard input would keep the runtime
    /// from ending until another line comes.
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

/// Resolves when the process must end, and says why.
///
/// A node in a simulated failure ignores the network. Its parent can still end the failure, with the line `recover`.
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
