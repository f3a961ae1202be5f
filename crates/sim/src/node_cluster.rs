//! Complete nodes in virtual time: the production cores and Raft on a simulated network, clock and disk. This module
//! provides only the glue between them, mirroring `actor/`.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use image_cloud_base::id::Load;
use image_cloud_base::protocol::election::{Campaign, ElectionMessage, Heartbeat};
use image_cloud_base::protocol::state_sync::StateSyncResponse;
use image_cloud_base::protocol::status::{Leadership, NodeState};
use image_cloud_base::time::Moment;
use image_cloud_core::failure_detector::{self, ProbeOutcome};
use image_cloud_core::{election, failure_injection, recovery};
use image_cloud_node::actor::node_core::{CoreInput, Cores, Effect, Measured, Settings};
use image_cloud_node::raft::Command;
use openraft::{AsyncRuntime, Instant};
use openraft_rt_sim::{SimInstant, SimRuntime};
use rand::RngExt;

use super::raft_cluster::{Content, NODES, World, member, members};

const TICK: Duration = Duration::from_millis(5);
const TICKS_PER_HEARTBEAT: u64 = 4;

/// Callback invoked with the node index and each core effect, right after the effect is started.
pub type Audience = Arc<dyn Fn(&Stage, usize, &Effect) + Send + Sync>;

#[derive(Clone)]
pub struct Stage {
    pub world: World,
    nodes: Arc<Mutex<Vec<Node>>>,
    /// Election rules that are disabled for this run.
    broken: Vec<election::Rule>,
    audience: Option<Audience>,
}

#[derive(Default)]
struct Node {
    /// `None` while the node is not running.
    cores: Option<Cores>,
    life: u64,
    load: f64,
    /// Maximum random deviation from the base load on each tick.
    swing: f64,
    /// A paused process neither ticks nor receives messages.
    is_paused: bool,
    /// The leadership that the node last announced for itself.
    announced: Option<Leadership>,
}

/// Returns the current virtual time.
pub fn now() -> Moment {
    Moment(SimInstant::now().elapsed_since_start().as_micros() as u64)
}

impl Stage {
    pub fn new(world: World, broken: Vec<election::Rule>, audience: Option<Audience>) -> Stage {
        let nodes = (0..NODES).map(|_| Node::default()).collect();
        Stage { world, nodes: Arc::new(Mutex::new(nodes)), broken, audience }
    }

    /// Starts or restarts a node.
    pub async fn start(&self, index: usize) {
        self.world.start(index).await;
        let Some((group, _)) = self.world.running(index) else { return };
        let (me, nodes) = (member(index), members().keys().map(|member| member.node).collect::<Vec<_>>());
        let others = nodes.iter().copied().filter(|node| *node != me.node).collect();
        let seed = self.world.random(|rng| rng.random());
        let settings = Settings {
            election: election::Settings { broken: self.broken.clone(), ..election::Settings::new(me, nodes) },
            liveness: failure_detector::Settings::new(others),
            recovery: recovery::Settings::new(me.node),
            failures: failure_injection::Settings {
                random: false,
                every: Duration::from_secs(30),
                probability: 0.0,
                shortest: Duration::ZERO,
                longest: Duration::ZERO,
            },
            configured: members().iter().map(|(member, place)| (member.node, place.http.clone())).collect(),
        };
        let life = {
            let mut nodes = self.nodes.lock().unwrap();
            let node = &mut nodes[index];
            node.cores = Some(Cores::new(now(), seed, settings));
            node.life += 1;
            node.life
        };
        SimRuntime::spawn(self.clone().live(index, life));
        let (stage, mut server) = (self.clone(), group.raft().server_metrics());
        SimRuntime::spawn(async move {
            use openraft::async_runtime::watch::WatchReceiver;
            while stage.is_alive(index, life) && server.changed().await.is_ok() {
                stage.show_raft(index, life);
            }
        });
    }

    /// Kills the process. Connected peers see the connection close after a short delay.
    pub fn kill(&self, index: usize) {
        let heard_it = {
            let mut nodes = self.nodes.lock().unwrap();
            nodes[index].cores = None;
            nodes[index].announced = None;
            (0..NODES).filter(|other| *other != index && !self.world.is_cut(index, *other)).collect::<Vec<_>>()
        };
        self.world.crash(index);
        for other in heard_it {
            let (stage, micros) = (self.clone(), self.world.random(|rng| rng.random_range(200..1_500)));
            SimRuntime::spawn(async move {
                SimRuntime::sleep(Duration::from_micros(micros)).await;
                stage.with(other, |cores| cores.lose_connection(now(), member(index)));
            });
        }
    }

    /// Suspends or resumes the process, as a debugger would. Its ports still accept connections.
    pub fn set_paused(&self, index: usize, is_paused: bool) {
        self.nodes.lock().unwrap()[index].is_paused = is_paused;
        for other in (0..NODES).filter(|other| *other != index) {
            self.world.set_cut(index, other, is_paused);
        }
    }

    /// Sets a node's base load and jitter.
    pub fn set_load(&self, index: usize, load: f64, swing: f64) {
        {
            let mut nodes = self.nodes.lock().unwrap();
            (nodes[index].load, nodes[index].swing) = (load, swing);
        }
        self.with(index, |cores| {
            let state = cores.recovery.state_for_elections();
            cores.step(now(), election::Input::Own { load: Load::from(load), state })
        });
    }

    pub fn load(&self, index: usize) -> f64 {
        self.nodes.lock().unwrap()[index].load
    }

    /// Calls the closure with the node's core, or returns `None` if the node is not running.
    pub fn look<T>(&self, index: usize, look: impl FnOnce(&Cores) -> T) -> Option<T> {
        self.nodes.lock().unwrap()[index].cores.as_ref().map(look)
    }

    /// Returns the leadership that a running node announced for itself, unless the node has seen it superseded.
    pub fn leadership(&self, index: usize) -> Option<Leadership> {
        let nodes = self.nodes.lock().unwrap();
        let known = nodes[index].cores.as_ref()?.election.coordinator();
        nodes[index].announced.filter(|own| known.is_none_or(|known| known.term < own.term || known == *own))
    }

    /// Returns the coordinator reported by a majority of nodes, if it is running.
    pub fn coordinator(&self) -> Option<Leadership> {
        let names = |index| self.look(index, |cores| cores.election.coordinator()).flatten();
        let named: Vec<Leadership> = (0..NODES).filter_map(names).collect();
        let is_it = |one: &Leadership| named.iter().filter(|other| *other == one).count() > NODES / 2;
        let runs = |one: &Leadership| self.look(usize::from(one.node.0) - 1, |_| ()).is_some();
        named.iter().copied().find(|one| is_it(one) && runs(one))
    }

    fn is_alive(&self, index: usize, life: u64) -> bool {
        let nodes = self.nodes.lock().unwrap();
        nodes[index].life == life && nodes[index].cores.is_some()
    }

    /// Feeds an input to a running node's core and executes the resulting effects.
    fn with(&self, index: usize, input: impl FnOnce(&mut Cores) -> Vec<Effect>) {
        let (effects, life) = {
            let mut nodes = self.nodes.lock().unwrap();
            let node = &mut nodes[index];
            let Some(cores) = node.cores.as_mut().filter(|_| !node.is_paused) else { return };
            (input(cores), node.life)
        };
        for effect in effects {
            self.perform(index, life, effect.clone());
            if let Some(audience) = &self.audience {
                audience(self, index, &effect);
            }
        }
    }

    /// Delivers a background task's result to the core, unless the node has restarted since the task began.
    fn tell(&self, index: usize, life: u64, input: impl Into<CoreInput>) {
        if self.is_alive(index, life) {
            self.with(index, |cores| cores.step(now(), input));
        }
    }

    /// Ticks and sends heartbeats until the process exits.
    async fn live(self, index: usize, life: u64) {
        // Stagger the nodes' ticks, as with real processes.
        let micros = self.world.random(|rng| rng.random_range(0..TICK.as_micros() as u64));
        SimRuntime::sleep(Duration::from_micros(micros)).await;
        for tick in 0_u64.. {
            let Some((group, _)) = self.world.running(index).filter(|_| self.is_alive(index, life)) else { return };
            self.show_raft(index, life);
            let load = self.present_load(index);
            let measured = Measured {
                load,
                pressure: load,
                workers: 1,
                jobs_accepted: 0,
                last_append: group.last_append(),
                disk_waits: Duration::ZERO,
                unconfirmed: Duration::ZERO,
                round_trip: group.round_trip(),
            };
            self.with(index, |cores| cores.tick(now(), measured));
            if tick % TICKS_PER_HEARTBEAT == 0 {
                self.beat(index, tick, load);
            }
            SimRuntime::sleep(TICK).await;
        }
    }

    fn present_load(&self, index: usize) -> Load {
        let (load, swing) = {
            let nodes = self.nodes.lock().unwrap();
            (nodes[index].load, nodes[index].swing)
        };
        let by = if swing > 0.0 { self.world.random(|rng| rng.random_range(-swing..swing)) } else { 0.0 };
        Load::from((load + by).max(0.0))
    }

    fn beat(&self, index: usize, sequence: u64, load: Load) {
        let heartbeat = self.look(index, |cores| Heartbeat {
            member: member(index),
            unix_ms: 0,
            sequence,
            state: cores.recovery.state(),
            load,
            pressure: load,
            workers: 1,
            jobs_accepted: 0,
            disk_waits_ms: 0,
            last_log: cores.raft.last_log,
            coordinator: cores.election.coordinator(),
        });
        let Some(heartbeat) = heartbeat else { return };
        for to in (0..NODES).filter(|to| *to != index) {
            let (stage, heartbeat) = (self.clone(), heartbeat.clone());
            SimRuntime::spawn(async move {
                if stage.world.travel(index, to, Content::Heartbeat(Box::new(heartbeat.clone()))).await {
                    stage.with(to, |cores| cores.hear(now(), heartbeat));
                }
            });
        }
    }

    fn show_raft(&self, index: usize, life: u64) {
        let Some((group, _)) = self.world.running(index).filter(|_| self.is_alive(index, life)) else { return };
        let view = group.view();
        if self.look(index, |cores| cores.raft.voters != view.voters) == Some(true) {
            self.with(index, |cores| cores.follow(now(), group.membership()));
        }
        if self.look(index, |cores| cores.raft != view) == Some(true) {
            self.with(index, |cores| cores.see_raft(now(), view));
        }
    }

    fn perform(&self, index: usize, life: u64, effect: Effect) {
        match effect {
            Effect::Election(effect) => self.perform_election(index, life, effect),
            Effect::Liveness(failure_detector::Effect::Probe { node, after, limit }) => {
                let (stage, to) = (self.clone(), usize::from(node.0) - 1);
                SimRuntime::spawn(async move {
                    SimRuntime::sleep(after).await;
                    let outcome = stage.probe(index, to, limit).await;
                    stage.tell(index, life, failure_detector::Input::Probed { node, outcome });
                });
            }
            Effect::Recovery(recovery::Effect::AskStateSync { peer, .. }) => {
                let (stage, to) = (self.clone(), usize::from(peer.0) - 1);
                SimRuntime::spawn(async move {
                    if !stage.world.travel(index, to, Content::StateSync).await {
                        return;
                    }
                    let answer = stage.look(to, |cores| StateSyncResponse {
                        node: peer,
                        active: cores.recovery.state_for_elections() == NodeState::Active,
                        coordinator: cores.election.coordinator(),
                        placements: cores.placement.entries(),
                        commit: cores.raft.commit,
                    });
                    if let Some(answer) = answer
                        && stage.world.travel(to, index, Content::StateSync).await
                    {
                        stage.tell(index, life, recovery::Input::Synced(answer));
                    }
                });
            }
            Effect::Recovery(recovery::Effect::ProveLeadership) => {
                let Some((group, _)) = self.world.running(index) else { return };
                SimRuntime::spawn(async move { group.propose(Command::ProveLeadership).await.is_ok() });
            }
            Effect::Liveness(_) | Effect::Recovery(_) | Effect::Failure(_) => {}
        }
    }

    fn perform_election(&self, index: usize, life: u64, effect: election::Effect) {
        use election::Effect;
        let stage = self.clone();
        let Some((group, _)) = self.world.running(index) else { return };
        match effect {
            Effect::Send { to, message } => {
                if let ElectionMessage::Coordinator { leadership, .. } = &message {
                    self.nodes.lock().unwrap()[index].announced = Some(*leadership);
                }
                let to = usize::from(to.0) - 1;
                SimRuntime::spawn(async move {
                    if stage.world.travel(index, to, Content::Election(Box::new(message.clone()))).await {
                        stage.with(to, |cores| cores.receive(now(), member(index), message));
                    }
                });
            }
            // With voting disabled, a nomination alone wins the election.
            Effect::Campaign { campaign, .. }
                if campaign != Campaign::Initialise && self.broken.contains(&election::Rule::AnnounceConfirmed) => {}
            Effect::Campaign { campaign, term, vacancy, .. } => {
                SimRuntime::spawn(async move {
                    let asked = match campaign {
                        Campaign::Initialise => group.initialise(members()).await,
                        _ => group.campaign(campaign, vacancy).await,
                    };
                    if let Err(error) = asked {
                        stage.tell(index, life, election::Input::CampaignRefused { term, why: error.to_string() });
                    }
                });
            }
            Effect::HandOver { to, term, with_entries, .. } => {
                SimRuntime::spawn(async move {
                    let handed_over = match with_entries {
                        true => group.hand_over(to).await,
                        false => group.hand_over_without_entries(to).await,
                    };
                    if let Err(error) = handed_over {
                        stage.tell(index, life, election::Input::HandOverRefused { term, why: error.to_string() });
                    }
                });
            }
            Effect::FallSilent => group.set_silent(true),
            Effect::SpeakAgain => group.set_silent(false),
            Effect::NativeElections(native) => group.set_native_elections(native == election::NativeElections::On),
            Effect::AskFinding { .. }
            | Effect::CoordinatorConfirmed(_)
            | Effect::CoordinatorLost
            | Effect::HandedOver { .. }
            | Effect::Decided(_)
            | Effect::CampaignRefused { .. }
            | Effect::HandOverRefused { .. }
            | Effect::Alarm(_)
            | Effect::Waiting { .. } => {}
        }
    }

    /// Simulates a connection attempt to a node's port.
    async fn probe(&self, from: usize, to: usize, limit: Duration) -> ProbeOutcome {
        let is_paused = self.nodes.lock().unwrap()[to].is_paused;
        if (self.world.is_cut(from, to) || self.world.is_cut(to, from)) && !is_paused {
            SimRuntime::sleep(limit).await;
            return ProbeOutcome::NoAnswer;
        }
        SimRuntime::sleep(Duration::from_micros(400)).await;
        if self.look(to, |_| ()).is_some() { ProbeOutcome::Connected } else { ProbeOutcome::Refused }
    }
}
