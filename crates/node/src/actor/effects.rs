//! Executes the effects produced by the state machines.

use std::collections::BTreeMap;
use std::io::Write;

use actix::{AsyncContext, Context};
use image_cloud_base::id::MemberId;
use image_cloud_base::protocol::election::Campaign;
use image_cloud_base::protocol::event::EventKind;
use image_cloud_base::protocol::membership::Place;
use image_cloud_base::protocol::state_sync::StateSync;
use image_cloud_base::protocol::status::{Leadership, NodeState};
use image_cloud_core::{election, failure_detector, failure_injection, recovery};
use log::Level;

use super::NodeActor;
use crate::actor::node_core::{CoreInput, Effect};
use crate::raft::Command;

impl NodeActor {
    /// Publishes the current view, then executes the effects in order.
    pub(super) fn perform(&mut self, effects: Vec<Effect>, context: &mut Context<Self>) {
        // A suspicion may have cleared the coordinator, but its event must name the previous one.
        let before = self.parts.shared.view().coordinator;
        self.publish();
        for effect in effects {
            match effect {
                Effect::Election(effect) => self.perform_election(effect, context),
                Effect::Liveness(effect) => self.perform_liveness(effect, before, context),
                Effect::Recovery(effect) => self.perform_recovery(effect, context),
                Effect::Failure(failure_injection::Effect::Recover) => self.parts.gate.open(),
                Effect::Failure(failure_injection::Effect::Fail { .. }) => {}
            }
        }
    }

    fn perform_election(&mut self, effect: election::Effect, context: &mut Context<Self>) {
        use election::Effect;
        let shared = self.parts.shared.clone();
        match effect {
            Effect::Send { to, message } => {
                verbose!("node {}: to node {to}: {message:?}", self.me());
                if let Err(error) = self.parts.links.election(to, message) {
                    verbose!("node {}: a message to node {to} is dropped: {error}", self.me());
                }
            }
            Effect::Campaign { campaign, term, vacancy, members } => {
                let (raft, node) = (self.parts.raft.clone(), context.address());
                log::info!("node {}: campaigns ({campaign}) from term {term}", self.me());
                let places = self.places_of(members);
                tokio::spawn(async move {
                    let asked = match (campaign, places) {
                        (Campaign::Initialise, Ok(places)) => {
                            raft.group().initialise(places).await.map_err(|error| error.to_string())
                        }
                        (Campaign::Initialise, Err(why)) => Err(why),
                        _ => raft.group().campaign(campaign, vacancy).await.map_err(|error| error.to_string()),
                    };
                    if let Err(why) = asked {
                        let refused = election::Input::CampaignRefused { term, why };
                        let _ = node.send(CoreInput::Election(refused)).await;
                    }
                });
            }
            Effect::HandOver { to, term, cause, with_entries } => {
                log::info!("node {}: hands over to node {}: {cause}", self.me(), to.node);
                let (raft, node) = (self.parts.raft.clone(), context.address());
                tokio::spawn(async move {
                    let handed_over = match with_entries {
                        true => raft.group().hand_over(to).await,
                        false => raft.group().hand_over_without_entries(to).await,
                    };
                    if let Err(error) = handed_over {
                        let refused = election::Input::HandOverRefused { term, why: error.to_string() };
                        let _ = node.send(CoreInput::Election(refused)).await;
                    }
                });
            }
            Effect::HandedOver { from, to, cause, took } => {
                let took_micros = took.as_micros() as u64;
                let what = EventKind::HandedOver { coordinator: from, to, cause, took_micros };
                shared.record(Level::Info, what);
            }
            Effect::FallSilent | Effect::SpeakAgain => {
                let is_silent = effect == Effect::FallSilent;
                let what = if is_silent {
                    "hears no majority: it commits nothing, and falls silent so that the others can elect"
                } else {
                    "speaks again"
                };
                log::warn!("node {}: {what}", self.me());
                self.parts.raft.group().set_silent(is_silent);
                self.parts.links.set_silent(is_silent);
            }
            Effect::NativeElections(native) => {
                let on = native == election::NativeElections::On;
                log::info!("node {}: Raft's native elections are {}", self.me(), if on { "on" } else { "off" });
                self.parts.raft.group().set_native_elections(on);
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
                self.unrecorded = Some(result);
            }
            Effect::CampaignRefused { term, why } => {
                let what = EventKind::CampaignRefused { campaign_term: term, why };
                shared.record(Level::Warn, what);
            }
            Effect::HandOverRefused { to, term, why } => {
                let coordinator = Leadership { term, node: self.me() };
                let what = EventKind::HandOverRefused { coordinator, to, why };
                shared.record(Level::Warn, what);
            }
            Effect::Alarm(text) => shared.record(Level::Error, EventKind::Alarm { text }),
            Effect::Waiting { missing } => {
                let names: Vec<String> = missing.iter().map(|node| format!("node {node}")).collect();
                log::info!(
                    "node {}: waits for {} before the cluster can begin: start each like this one",
                    self.me(),
                    names.join(" and ")
                );
            }
        }
    }

    /// Returns the addresses of the initial members. Each member advertises its own, so all nodes bootstrap with
    /// identical addresses.
    fn places_of(&self, members: Vec<MemberId>) -> Result<BTreeMap<MemberId, Place>, String> {
        let shared = &self.parts.shared;
        let place = |member: MemberId| {
            let met = self.parts.links.met(member.node).filter(|(met, _)| *met == member);
            let place = if member == shared.member { Some(shared.place.clone()) } else { met.map(|(_, place)| place) };
            place.map(|place| (member, place)).ok_or_else(|| format!("node {member} has not said where it is found"))
        };
        members.into_iter().map(place).collect()
    }

    fn perform_liveness(
        &self,
        effect: failure_detector::Effect,
        before: Option<Leadership>,
        context: &mut Context<Self>,
    ) {
        use failure_detector::Effect;
        match effect {
            Effect::Probe { node, after, limit } => {
                let (links, actor) = (self.parts.links.clone(), context.address());
                tokio::spawn(async move {
                    tokio::time::sleep(after).await;
                    let outcome = links.probe(node, limit).await;
                    let probed = failure_detector::Input::Probed { node, outcome };
                    let _ = actor.send(CoreInput::Liveness(probed)).await;
                });
            }
            Effect::Found { .. } => {}
            Effect::Suspected { node, cause } => match before {
                Some(coordinator) if coordinator.node == node => {
                    let what = EventKind::Suspected { coordinator, why: cause.to_string() };
                    self.parts.shared.record(Level::Warn, what);
                }
                _ => log::warn!("node {}: suspects node {node}: {cause}", self.me()),
            },
            Effect::Trusted { node } => log::info!("node {}: hears node {node}", self.me()),
        }
    }

    fn perform_recovery(&self, effect: recovery::Effect, context: &mut Context<Self>) {
        use recovery::Effect;
        let shared = self.parts.shared.clone();
        match effect {
            Effect::StateChanged { from, to, why } => {
                if to == NodeState::Failed {
                    self.parts.gate.shut();
                }
                shared.record(Level::Info, EventKind::StateChanged { from, to, why });
            }
            Effect::AskStateSync { peer, applied, limit } => {
                let (links, actor) = (self.parts.links.clone(), context.address());
                let request = StateSync { node: self.me(), applied };
                tokio::spawn(async move {
                    match links.state_sync(peer, request, limit).await {
                        Ok(answer) => {
                            let _ = actor.send(CoreInput::Recovery(recovery::Input::Synced(answer))).await;
                        }
                        Err(error) => verbose!("no StateSync from node {peer}: {error}"),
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
