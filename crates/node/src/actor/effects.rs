//! Executes the effects produced by the state machines.

use std::collections::BTreeMap;
use std::io::Write;

use actix::{AsyncContext, Context};
use image_cloud_base::id::MemberId;
use image_cloud_base::protocol::election::CampaignKind;
use image_cloud_base::protocol::event::EventKind;
use image_cloud_base::protocol::membership::MemberAddresses;
use image_cloud_base::protocol::state_sync::StateSync;
use image_cloud_base::protocol::status::{Leadership, NodeState};
use image_cloud_core::{election, failure_detector, failure_injection, recovery};
use log::Level;

use super::NodeActor;
use crate::actor::node_core::{CoreEffect, CoreInput};
use crate::raft::Command;

impl NodeActor {
    /// Publishes the current view, then executes the effects in order.
    pub(super) fn perform(&mut self, effects: Vec<CoreEffect>, context: &mut Context<Self>) {
        // A suspicion may have cleared the coordinator, but its event must name the previous one.
        let previous_coordinator = self.components.shared.view().coordinator;
        self.publish_view();
        for effect in effects {
            match effect {
                CoreEffect::Election(effect) => self.perform_election(effect, context),
                CoreEffect::Liveness(effect) => self.perform_liveness(effect, previous_coordinator, context),
                CoreEffect::Recovery(effect) => self.perform_recovery(effect, context),
                CoreEffect::Failure(failure_injection::Effect::Recover) => self.components.gate.open(),
                CoreEffect::Failure(failure_injection::Effect::Fail { .. }) => {}
            }
        }
    }

    fn perform_election(&mut self, effect: election::Effect, context: &mut Context<Self>) {
        use election::Effect;
        let shared = self.components.shared.clone();
        match effect {
            Effect::Send { to, message } => {
                verbose!("node {}: sending to node {to}: {message:?}", self.node_id());
                if let Err(error) = self.components.links.election(to, message) {
                    verbose!("node {}: dropped a message to node {to}: {error}", self.node_id());
                }
            }
            Effect::Campaign { campaign, term, vacancy, members } => {
                let (raft, actor) = (self.components.raft.clone(), context.address());
                log::info!("node {}: starting a campaign from term {term} ({campaign})", self.node_id());
                let addresses = self.member_addresses(members);
                tokio::spawn(async move {
                    let result = match (campaign, addresses) {
                        (CampaignKind::Initialise, Ok(addresses)) => {
                            raft.group().initialize(addresses).await.map_err(|error| error.to_string())
                        }
                        (CampaignKind::Initialise, Err(reason)) => Err(reason),
                        _ => raft.group().campaign(campaign, vacancy).await.map_err(|error| error.to_string()),
                    };
                    if let Err(reason) = result {
                        let input = election::Input::CampaignRefused { term, why: reason };
                        let _ = actor.send(CoreInput::Election(input)).await;
                    }
                });
            }
            Effect::HandOver { to, term, cause, with_entries } => {
                log::info!("node {}: transferring leadership to node {}: {cause}", self.node_id(), to.node);
                let (raft, actor) = (self.components.raft.clone(), context.address());
                tokio::spawn(async move {
                    let result = match with_entries {
                        true => raft.group().transfer_leadership(to).await,
                        false => raft.group().force_transfer_leadership(to).await,
                    };
                    if let Err(error) = result {
                        let input = election::Input::HandOverRefused { term, why: error.to_string() };
                        let _ = actor.send(CoreInput::Election(input)).await;
                    }
                });
            }
            Effect::HandedOver { from, to, cause, took } => {
                let took_micros = took.as_micros() as u64;
                let event = EventKind::HandedOver { coordinator: from, to, cause, took_micros };
                shared.record(Level::Info, event);
            }
            Effect::FallSilent | Effect::SpeakAgain => {
                let is_silent = effect == Effect::FallSilent;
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
            Effect::NativeElections(native) => {
                let enabled = native == election::NativeElections::On;
                log::info!(
                    "node {}: Raft's native elections are {}",
                    self.node_id(),
                    if enabled { "on" } else { "off" }
                );
                self.components.raft.group().set_native_elections(enabled);
            }
            Effect::CoordinatorConfirmed(coordinator) => {
                shared.record(Level::Info, EventKind::CoordinatorKnown { coordinator });
            }
            // Already handled by the other state machines.
            Effect::AskFinding { .. } | Effect::CoordinatorLost => {}
            Effect::Decided(result) => {
                // `println!` panics on a closed pipe, which must not take down the coordinator.
                let _ = writeln!(std::io::stdout(), "{result}");
                shared.record(Level::Info, EventKind::Elected(result.clone()));
                self.pending_election = Some(result);
            }
            Effect::CampaignRefused { term, why: reason } => {
                let event = EventKind::CampaignRefused { campaign_term: term, why: reason };
                shared.record(Level::Warn, event);
            }
            Effect::HandOverRefused { to, term, why: reason } => {
                let coordinator = Leadership { term, node: self.node_id() };
                let event = EventKind::HandOverRefused { coordinator, to, why: reason };
                shared.record(Level::Warn, event);
            }
            Effect::Alarm(text) => shared.record(Level::Error, EventKind::Alarm { text }),
            Effect::Waiting { missing } => {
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
        effect: failure_detector::Effect,
        previous_coordinator: Option<Leadership>,
        context: &mut Context<Self>,
    ) {
        use failure_detector::Effect;
        match effect {
            Effect::Probe { node, after, limit } => {
                let (peers, actor) = (self.components.links.clone(), context.address());
                tokio::spawn(async move {
                    tokio::time::sleep(after).await;
                    let outcome = peers.probe(node, limit).await;
                    let input = failure_detector::Input::Probed { node, outcome };
                    let _ = actor.send(CoreInput::Liveness(input)).await;
                });
            }
            Effect::Found { .. } => {}
            Effect::Suspected { node, cause } => match previous_coordinator {
                Some(coordinator) if coordinator.node == node => {
                    let event = EventKind::Suspected { coordinator, why: cause.to_string() };
                    self.components.shared.record(Level::Warn, event);
                }
                _ => log::warn!("node {}: node {node} is suspected to have failed: {cause}", self.node_id()),
            },
            Effect::Trusted { node } => log::info!("node {}: node {node} is reachable", self.node_id()),
        }
    }

    fn perform_recovery(&self, effect: recovery::Effect, context: &mut Context<Self>) {
        use recovery::Effect;
        let shared = self.components.shared.clone();
        match effect {
            Effect::StateChanged { from, to, why } => {
                if to == NodeState::Failed {
                    self.components.gate.close();
                }
                shared.record(Level::Info, EventKind::StateChanged { from, to, why });
            }
            Effect::AskStateSync { peer, applied, limit } => {
                let (peers, actor) = (self.components.links.clone(), context.address());
                let request = StateSync { node: self.node_id(), applied };
                tokio::spawn(async move {
                    match peers.state_sync(peer, request, limit).await {
                        Ok(response) => {
                            let _ = actor.send(CoreInput::Recovery(recovery::Input::Synced(response))).await;
                        }
                        Err(error) => verbose!("StateSync request to node {peer} failed: {error}"),
                    }
                });
            }
            Effect::ProveLeadership => self.propose(Command::ProveLeadership),
            Effect::Adopt(_) => {}
            Effect::Recovered { from, entries, took } => {
                let took_ms = took.as_millis() as u64;
                shared.record(Level::Info, EventKind::Recovered { from, entries, took_ms });
            }
        }
    }
}
