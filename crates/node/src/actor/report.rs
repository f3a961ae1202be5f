//! Logs the effects of the state machines, and records the important ones in the node's event log.
//!
//! In a terminal, the output is *concise*: `detail!` lines are omitted, and `narrator.rs` shows a summary instead.

use image_cloud_base::output::log_to_stdout;
use image_cloud_base::terminal::StandardStream;
use image_cloud_base::time::now;
use image_cloud_core::election::{ElectionEffect, RaftElectionToggle};
use image_cloud_core::failure_detector::FailureDetectorEffect;
use image_cloud_core::node_lifecycle::NodeLifecycleEffect;
use image_cloud_protocol::election::{CampaignKind, ElectionResult};
use image_cloud_protocol::event::NodeEventKind;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::status::ElectedCoordinator;
use log::Level;

use super::NodeActor;
use super::narrator::describe_wait;
use super::node_core::NodeCoreEffect;
use crate::console::{detail, is_concise};

impl NodeActor {
    /// Reports one effect. `previous_coordinator` is the coordinator before the input that caused the effect.
    pub(super) fn report(&self, effect: NodeCoreEffect, previous_coordinator: Option<ElectedCoordinator>) {
        let shared = &self.shared;
        let node_id = self.node_id();
        match effect {
            NodeCoreEffect::Election(effect) => {
                if !self.is_quorum_retry(&effect, previous_coordinator) {
                    self.report_election(effect);
                }
            }
            NodeCoreEffect::Detector(FailureDetectorEffect::Suspected { node, cause }) => match previous_coordinator {
                Some(coordinator) if coordinator.node == node => {
                    shared.record(Level::Warn, NodeEventKind::Suspected { coordinator, why: cause.to_string() });
                }
                _ => detail!(Warn, "node {node_id}: node {node} is suspected to have failed: {cause}"),
            },
            NodeCoreEffect::Detector(FailureDetectorEffect::Trusted { node }) => {
                log::info!("node {node_id}: node {node} is reachable");
            }
            NodeCoreEffect::Lifecycle(NodeLifecycleEffect::StateChanged { from, to, why }) => {
                shared.record(Level::Info, NodeEventKind::StateChanged { from, to, why });
            }
            NodeCoreEffect::Lifecycle(NodeLifecycleEffect::Recovered { from, entries, took }) => {
                let took_ms = took.as_millis() as u64;
                shared.record(Level::Info, NodeEventKind::Recovered { from, entries, took_ms });
            }
            NodeCoreEffect::Detector(_) | NodeCoreEffect::Lifecycle(_) | NodeCoreEffect::Injector(_) => {}
        }
    }

    /// A leader without a quorum retries every few seconds, by resuming its heartbeats and pausing them again. Returns
    /// whether `effect` belongs to such a retry, which is the case if no coordinator was known before or after it.
    ///
    /// Retries are not logged. A retry that succeeds is recorded as a `CoordinatorKnown` event.
    fn is_quorum_retry(&self, effect: &ElectionEffect, previous_coordinator: Option<ElectedCoordinator>) -> bool {
        let pauses_or_resumes = matches!(effect, ElectionEffect::Mute | ElectionEffect::Unmute);
        pauses_or_resumes && previous_coordinator.is_none() && self.shared.view().coordinator.is_none()
    }

    fn report_election(&self, effect: ElectionEffect) {
        let shared = &self.shared;
        match effect {
            // The candidacy is logged separately when Raft starts it, i.e. only if the pre-vote succeeds.
            ElectionEffect::Campaign { campaign: CampaignKind::PreVote, term, .. } => {
                let next_term = term.0 + 1;
                detail!(Info, "node {}: requesting pre-votes for term {}", self.node_id(), next_term);
            }
            ElectionEffect::Transfer { to, cause, .. } => {
                detail!(Info, "node {}: transferring leadership to node {}: {cause}", self.node_id(), to.node);
            }
            ElectionEffect::Transferred { from, to, cause, took } => {
                let took_micros = took.as_micros() as u64;
                let event = NodeEventKind::Transferred { coordinator: from, to, cause, took_micros };
                shared.record(Level::Info, event);
            }
            ElectionEffect::Mute => detail!(
                Warn,
                "node {}: lost contact with a quorum and cannot commit; pausing heartbeats so that peers can elect a \
                 new leader",
                self.node_id()
            ),
            ElectionEffect::Unmute => detail!(Warn, "node {}: resuming heartbeats", self.node_id()),
            ElectionEffect::NativeElections(toggle) => {
                let state = if toggle == RaftElectionToggle::On { "on" } else { "off" };
                detail!(Info, "node {}: fallback to standard Raft elections is {state}", self.node_id());
            }
            ElectionEffect::CoordinatorConfirmed(coordinator) => {
                shared.record(Level::Info, NodeEventKind::CoordinatorKnown { coordinator });
            }
            ElectionEffect::Decided(result) => self.report_victory(&result),
            ElectionEffect::CampaignRefused { term, why } => {
                let event = NodeEventKind::CampaignRefused { campaign_term: term, why };
                shared.record(Level::Warn, event);
            }
            ElectionEffect::TransferRefused { to, term, why } => {
                let coordinator = ElectedCoordinator { term, node: self.node_id() };
                let event = NodeEventKind::TransferRefused { coordinator, to, why };
                shared.record(Level::Warn, event);
            }
            ElectionEffect::Alarm(text) => self.report_alarm(text),
            ElectionEffect::Waiting { missing } => self.report_bootstrap_wait(&missing),
            ElectionEffect::Send { .. }
            | ElectionEffect::Campaign { .. }
            | ElectionEffect::RequestVerdict { .. }
            | ElectionEffect::CoordinatorLost => {}
        }
    }

    fn report_victory(&self, result: &ElectionResult) {
        let is_shown_by_narrator = is_concise() && StandardStream::Stdout.is_terminal();
        if !is_shown_by_narrator {
            log_to_stdout(&result.to_string());
        }
        self.shared.record(Level::Info, NodeEventKind::Elected(result.clone()));
        self.shared.record_load_parts(result.coordinator, self.core.candidate_load_parts(result));
    }

    fn report_alarm(&self, text: String) {
        // If the narrator already shows which nodes are missing, the alarm would only repeat that.
        let is_shown_by_narrator = is_concise() && describe_wait(now(), &self.core).is_some();
        let level = if is_shown_by_narrator { Level::Debug } else { Level::Error };
        self.shared.record(level, NodeEventKind::Alarm { text });
    }

    fn report_bootstrap_wait(&self, missing: &[NodeId]) {
        let names: Vec<String> = missing.iter().map(|node| format!("node {node}")).collect();
        detail!(
            Info,
            "node {}: waiting for {} to join before bootstrapping the cluster; start each one the same way \
             as this node",
            self.node_id(),
            names.join(" and ")
        );
    }
}
