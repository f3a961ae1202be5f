//! Logs the effects of the state machines, and records them as events.

use std::io::IsTerminal;

use image_cloud_base::output::log_to_stdout;
use image_cloud_base::protocol::election::CampaignKind;
use image_cloud_base::protocol::event::NodeEventKind;
use image_cloud_base::protocol::status::ElectedCoordinator;
use image_cloud_base::time::now;
use image_cloud_core::election::{ElectionEffect, RaftElectionToggle};
use image_cloud_core::failure_detector::FailureDetectorEffect;
use image_cloud_core::node_lifecycle::NodeRecoveryEffect;
use log::Level;

use super::NodeActor;
use super::narrator::describe_wait;
use super::node_core::NodeCoreEffect;
use crate::console::{detail, is_concise};

impl NodeActor {
    /// Reports one effect. `coordinator` is the one that was known before the input that caused it.
    pub(super) fn report(&self, effect: NodeCoreEffect, coordinator: Option<ElectedCoordinator>) {
        let (shared, node_id) = (&self.shared, self.node_id());
        match effect {
            // A muted leader retries every few seconds. That is not logged, and its success is a `CoordinatorKnown` event.
            NodeCoreEffect::Election(ElectionEffect::FallSilent | ElectionEffect::SpeakAgain)
                if coordinator.is_none() && shared.view().coordinator.is_none() => {}
            NodeCoreEffect::Election(effect) => self.report_election(effect),
            NodeCoreEffect::Liveness(FailureDetectorEffect::Suspected { node, cause }) => match coordinator {
                Some(coordinator) if coordinator.node == node => {
                    shared.record(Level::Warn, NodeEventKind::Suspected { coordinator, why: cause.to_string() });
                }
                _ => detail!(Warn, "node {node_id}: node {node} is suspected to have failed: {cause}"),
            },
            NodeCoreEffect::Liveness(FailureDetectorEffect::Trusted { node }) => {
                log::info!("node {node_id}: node {node} is reachable");
            }
            NodeCoreEffect::Recovery(NodeRecoveryEffect::StateChanged { from, to, why }) => {
                shared.record(Level::Info, NodeEventKind::StateChanged { from, to, why });
            }
            NodeCoreEffect::Recovery(NodeRecoveryEffect::Recovered { from, entries, took }) => {
                let took_ms = took.as_millis() as u64;
                shared.record(Level::Info, NodeEventKind::Recovered { from, entries, took_ms });
            }
            NodeCoreEffect::Liveness(_) | NodeCoreEffect::Recovery(_) | NodeCoreEffect::Failure(_) => {}
        }
    }

    fn report_election(&self, effect: ElectionEffect) {
        let shared = &self.shared;
        match effect {
            // The candidacy itself is logged once Raft has started it, which a rejected pre-vote prevents.
            ElectionEffect::Campaign { campaign: CampaignKind::PreVote, term, .. } => {
                detail!(Info, "node {}: requesting pre-votes for term {}", self.node_id(), term.0 + 1);
            }
            ElectionEffect::HandOver { to, cause, .. } => {
                detail!(Info, "node {}: transferring leadership to node {}: {cause}", self.node_id(), to.node);
            }
            ElectionEffect::HandedOver { from, to, cause, took } => {
                let took_micros = took.as_micros() as u64;
                let event = NodeEventKind::HandedOver { coordinator: from, to, cause, took_micros };
                shared.record(Level::Info, event);
            }
            ElectionEffect::FallSilent => detail!(
                Warn,
                "node {}: lost contact with a quorum and cannot commit; pausing heartbeats so that peers can elect a \
                 new leader",
                self.node_id()
            ),
            ElectionEffect::SpeakAgain => detail!(Warn, "node {}: resuming heartbeats", self.node_id()),
            ElectionEffect::NativeElections(toggle) => {
                let state = if toggle == RaftElectionToggle::On { "on" } else { "off" };
                detail!(Info, "node {}: fallback to standard Raft elections is {state}", self.node_id());
            }
            ElectionEffect::CoordinatorConfirmed(coordinator) => {
                shared.record(Level::Info, NodeEventKind::CoordinatorKnown { coordinator });
            }
            ElectionEffect::Send { .. }
            | ElectionEffect::Campaign { .. }
            | ElectionEffect::AskFinding { .. }
            | ElectionEffect::CoordinatorLost => {}
            ElectionEffect::Decided(result) => {
                if !is_concise() || !std::io::stdout().is_terminal() {
                    log_to_stdout(&result.to_string());
                }
                shared.record(Level::Info, NodeEventKind::Elected(result.clone()));
                shared.record_load_parts(result.coordinator, self.core.candidate_load_parts(&result));
            }
            ElectionEffect::CampaignRefused { term, why: reason } => {
                let event = NodeEventKind::CampaignRefused { campaign_term: term, why: reason };
                shared.record(Level::Warn, event);
            }
            ElectionEffect::HandOverRefused { to, term, why: reason } => {
                let coordinator = ElectedCoordinator { term, node: self.node_id() };
                let event = NodeEventKind::HandOverRefused { coordinator, to, why: reason };
                shared.record(Level::Warn, event);
            }
            // A terminal has said once which nodes are missing.
            ElectionEffect::Alarm(text) if is_concise() && describe_wait(now(), &self.core).is_some() => {
                shared.record(Level::Debug, NodeEventKind::Alarm { text });
            }
            ElectionEffect::Alarm(text) => shared.record(Level::Error, NodeEventKind::Alarm { text }),
            ElectionEffect::Waiting { missing } => {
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
    }
}
