//! Executes the effects produced by the state machines.

use std::collections::BTreeMap;

use actix::{AsyncContext, Context};
use image_cloud_base::id::MemberId;
use image_cloud_base::protocol::election::CampaignKind;
use image_cloud_base::protocol::event::NodeEventKind;
use image_cloud_base::protocol::membership::MemberAddresses;
use image_cloud_base::protocol::state_sync::StateSync;
use image_cloud_base::protocol::status::{ElectedCoordinator, NodeState};
use image_cloud_base::task::spawn;
use image_cloud_core::{election, failure_detector, failure_injection, node_lifecycle};
use log::Level;

use super::NodeActor;
use crate::actor::node_core::{NodeCoreEffect, NodeCoreInput};
use crate::output::print_line;
use crate::raft::RaftCommand;

impl NodeActor {
    /// Publishes the current view, then executes the effects in order.
    pub(super) fn perform(&mut self, effects: Vec<NodeCoreEffect>, context: &mut Context<Self>) {
        // A suspicion may have cleared the coordinator, but its event must name the previous one.
        let previous_coordinator = self.components.shared.view().coordinator;
        self.publish_view();
        for effect in effects {
            match effect {
                NodeCoreEffect::Election(effect) => self.perform_election(effect, context),
                NodeCoreEffect::Liveness(effect) => self.perform_liveness(effect, previous_coordinator, context),
                NodeCoreEffect::Recovery(effect) => self.perform_recovery(effect, context),
                NodeCoreEffect::Failure(failure_injection::FailureInjectorEffect::Recover) => {
                    self.components.gate.open();
                }
                NodeCoreEffect::Failure(failure_injection::FailureInjectorEffect::Fail { .. }) => {}
            }
        }
        self.record_election();
    }

    fn perform_election(&mut self, effect: election::ElectionEffect, context: &mut Context<Self>) {
        use election::ElectionEffect;
        let shared = self.components.shared.clone();
        match effect {
            ElectionEffect::Send { to, message } => {
                verbose!("node {}: sending to node {to}: {message:?}", self.node_id());
                if let Err(error) = self.components.links.election(to, message) {
                    verbose!("node {}: dropped a message to node {to}: {error}", self.node_id());
                }
            }
            ElectionEffect::Campaign { campaign, term, vacancy, members } => {
                let (raft, actor) = (self.components.raft.clone(), context.address());
                // The candidacy itself is logged once Raft has started it, which a rejected pre-vote prevents.
                if campaign == CampaignKind::PreVote {
                    log::info!("node {}: requesting pre-votes for term {}", self.node_id(), term.0 + 1);
                }
                let addresses = self.member_addresses(members);
                spawn(async move {
                    let result = match (campaign, addresses) {
                        (CampaignKind::Initialise, Ok(addresses)) => {
                            raft.group().initialize(addresses).await.map_err(|error| error.to_string())
                        }
                        (CampaignKind::Initialise, Err(reason)) => Err(reason),
                        _ => raft.group().campaign(campaign, vacancy).await.map_err(|error| error.to_string()),
                    };
                    if let Err(reason) = result {
                        let input = election::ElectionInput::CampaignRefused { term, why: reason };
                        let _ = actor.send(NodeCoreInput::Election(input)).await;
                    }
                });
            }
            ElectionEffect::HandOver { to, term, cause, with_entries } => {
                log::info!("node {}: transferring leadership to node {}: {cause}", self.node_id(), to.node);
                let (raft, actor) = (self.components.raft.clone(), context.address());
                spawn(async move {
                    let result = match with_entries {
                        true => raft.group().transfer_leadership(to).await,
                        false => raft.group().force_transfer_leadership(to).await,
                    };
                    if let Err(error) = result {
                        let input = election::ElectionInput::HandOverRefused { term, why: error.to_string() };
                        let _ = actor.send(NodeCoreInput::Election(input)).await;
                    }
                });
            }
            ElectionEffect::HandedOver { from, to, cause, took } => {
                let took_micros = took.as_micros() as u64;
                let event = NodeEventKind::HandedOver { coordinator: from, to, cause, took_micros };
                shared.record(Level::Info, event);
            }
            ElectionEffect::FallSilent | ElectionEffect::SpeakAgain => {
                let is_silent = effect == ElectionEffect::FallSilent;
                let message = if is_silent {
                    "lost contact with a quorum and cannot commit; pausing heartbeats so that peers can elect a new \
                     leader"
                } else {
                    "resuming heartbeats"
                };
                log::warn!("node {}: {message}", self.node_id());
                self.components.raft.group().set_silent(is_silent);
                self.components.links.set_muted(is_silent);
            }
            ElectionEffect::NativeElections(native) => {
                let enabled = native == election::RaftElectionToggle::On;
                log::info!(
                    "node {}: fallback to standard Raft elections is {}",
                    self.node_id(),
                    if enabled { "on" } else { "off" }
                );
                self.components.raft.group().set_native_elections(enabled);
            }
            ElectionEffect::CoordinatorConfirmed(coordinator) => {
                shared.record(Level::Info, NodeEventKind::CoordinatorKnown { coordinator });
            }
            // Already handled by the other state machines.
            ElectionEffect::AskFinding { .. } | ElectionEffect::CoordinatorLost => {}
            ElectionEffect::Decided(result) => {
                print_line(&result.to_string());
                shared.record(Level::Info, NodeEventKind::Elected(result.clone()));
                shared.record_load_parts(result.coordinator, self.components.cores.candidate_load_parts(&result));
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
            ElectionEffect::Alarm(text) => shared.record(Level::Error, NodeEventKind::Alarm { text }),
            ElectionEffect::Waiting { missing } => {
                let names: Vec<String> = missing.iter().map(|node| format!("node {node}")).collect();
                log::info!(
                    "node {}: waiting for {} to join before bootstrapping the cluster; start each one the same way \
                     as this node",
                    self.node_id(),
                    names.join(" and ")
                );
            }
        }
    }

    /// Returns the addresses of the initial members. Each member advertises its own, so all nodes bootstrap with
    /// identical addresses.
    fn member_addresses(&self, members: Vec<MemberId>) -> Result<BTreeMap<MemberId, MemberAddresses>, String> {
        let shared = &self.components.shared;
        let lookup = |member: MemberId| {
            let known = self.components.links.peer_identity(member.node).filter(|(known, _)| *known == member);
            let addresses = if member == shared.member {
                Some(shared.place.clone())
            } else {
                known.map(|(_, addresses)| addresses)
            };
            addresses
                .map(|addresses| (member, addresses))
                .ok_or_else(|| format!("node {member} has not advertised its addresses"))
        };
        members.into_iter().map(lookup).collect()
    }

    fn perform_liveness(
        &self,
        effect: failure_detector::FailureDetectorEffect,
        previous_coordinator: Option<ElectedCoordinator>,
        context: &mut Context<Self>,
    ) {
        use failure_detector::FailureDetectorEffect;
        match effect {
            FailureDetectorEffect::Probe { node, after, limit } => {
                let (peers, actor) = (self.components.links.clone(), context.address());
                spawn(async move {
                    tokio::time::sleep(after).await;
                    let outcome = peers.probe(node, limit).await;
                    let input = failure_detector::FailureDetectorInput::Probed { node, outcome };
                    let _ = actor.send(NodeCoreInput::Liveness(input)).await;
                });
            }
            FailureDetectorEffect::Found { .. } => {}
            FailureDetectorEffect::Suspected { node, cause } => match previous_coordinator {
                Some(coordinator) if coordinator.node == node => {
                    let event = NodeEventKind::Suspected { coordinator, why: cause.to_string() };
                    self.components.shared.record(Level::Warn, event);
                }
                _ => log::warn!("node {}: node {node} is suspected to have failed: {cause}", self.node_id()),
            },
            FailureDetectorEffect::Trusted { node } => log::info!("node {}: node {node} is reachable", self.node_id()),
        }
    }

    fn perform_recovery(&self, effect: node_lifecycle::NodeRecoveryEffect, context: &mut Context<Self>) {
        use node_lifecycle::NodeRecoveryEffect;
        let shared = self.components.shared.clone();
        match effect {
            NodeRecoveryEffect::StateChanged { from, to, why } => {
                if to == NodeState::Failed {
                    self.components.gate.close();
                }
                shared.record(Level::Info, NodeEventKind::StateChanged { from, to, why });
            }
            NodeRecoveryEffect::AskStateSync { peer, applied, limit } => {
                let (peers, actor) = (self.components.links.clone(), context.address());
                let request = StateSync { node: self.node_id(), applied };
                spawn(async move {
                    match peers.state_sync(peer, request, limit).await {
                        Ok(response) => {
                            let _ = actor
                                .send(NodeCoreInput::Recovery(node_lifecycle::NodeRecoveryInput::Synced(response)))
                                .await;
                        }
                        Err(error) => verbose!("StateSync request to node {peer} failed: {error}"),
                    }
                });
            }
            NodeRecoveryEffect::ProveLeadership => self.propose(RaftCommand::ProveLeadership),
            NodeRecoveryEffect::Adopt(_) => {}
            NodeRecoveryEffect::Recovered { from, entries, took } => {
                let took_ms = took.as_millis() as u64;
                shared.record(Level::Info, NodeEventKind::Recovered { from, entries, took_ms });
            }
        }
    }
}
