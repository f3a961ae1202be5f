//! The settings of the election, and the rules that tests break on purpose.

use std::time::Duration;

use image_cloud_base::id::{Load, MemberId, NodeId};

/// The settings of the election. The numbers in brackets are the defaults.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Settings {
    /// This node, in this incarnation.
    pub me: MemberId,
    /// Every configured node, this one included.
    pub nodes: Vec<NodeId>,
    /// `bully` (default) or `raft`.
    pub strategy: Strategy,
    /// Which nodes the first start waits for.
    pub first_start: FirstStart,
    /// Silence after which the failure detector suspects a node (150 ms).
    pub suspicion: Duration,
    /// How long a caller waits for the answers of a round (600 ms). It must be longer than a round trip. The caller does not wait for
    /// suspected nodes.
    pub round_timeout: Duration,
    /// How long a nominee may take to win, once voters may vote for it (1 s). After that the next in rank is nominated.
    pub nominee_timeout: Duration,
    /// How long a voter refuses to elect a new leader after it last heard the current one (1.2 s). If a majority finds the leader gone,
    /// voters need not wait for the lease.
    pub lease: Duration,
    /// Least time between two campaigns of this node in one vacancy, and between two rounds that came to nothing (20 ms).
    pub back_off: Duration,
    /// The most that is added to each back-off, at random (40 ms).
    pub jitter: Duration,
    /// How soon a round is repeated if the other nodes still found the coordinator alive (3 ms). They may learn of its death a few
    /// milliseconds later.
    pub quick_retry: Duration,
    /// How many times a round is repeated after `quick_retry`. After that the back-off applies (6).
    pub quick_retries: u32,
    /// With no confirmed leader for this long, Raft's native elections are switched on (3 s).
    pub dead_man: Duration,
    /// How long a winner waits for the log of the least-loaded node before it keeps the lead (2 s).
    pub catch_up: Duration,
    /// How long a hand-over may take before the coordinator calls a round to have itself replaced (800 ms).
    pub hand_over: Duration,
    /// The nodes that should lead, the most wanted first. Nodes that are not named come after them. Empty: load decides.
    pub prefer: Vec<NodeId>,
    /// E4: by how much the coordinator must be more loaded than another node (1.00 job per worker). Placement keeps nodes closer
    /// together than that.
    pub hand_over_margin: Load,
    /// E4: the part of the coordinator's load that comes from leading, and would move along with the lead (0.25).
    pub hand_over_cost: Load,
    /// E4: for how long without a break the other node must have been the better one (30 s).
    pub hand_over_hold: Duration,
    /// E4: how long a coordinator keeps the lead, even if another node is better, after an election or an attempt to hand over (60 s).
    pub hand_over_cool_down: Duration,
    /// A coordinator whose disk has not finished a sync for this long gives up its lead (500 ms).
    pub disk_stall: Duration,
    /// A rule that is broken on purpose, because `tests/model/election_model/` and `load_swings` must notice it. `None` everywhere else.
    #[doc(hidden)]
    pub broken: Vec<Rule>,
}

impl Settings {
    /// The defaults, those of `config/cluster.toml`, for node `me` among `nodes`.
    pub fn new(me: MemberId, nodes: Vec<NodeId>) -> Self {
        Settings {
            me,
            nodes,
            strategy: Strategy::Bully,
            first_start: FirstStart::Everybody,
            suspicion: Duration::from_millis(150),
            round_timeout: Duration::from_millis(600),
            nominee_timeout: Duration::from_millis(1_000),
            lease: Duration::from_millis(1_200),
            back_off: Duration::from_millis(20),
            jitter: Duration::from_millis(40),
            quick_retry: Duration::from_millis(3),
            quick_retries: 6,
            dead_man: Duration::from_secs(3),
            catch_up: Duration::from_secs(2),
            hand_over: Duration::from_millis(800),
            prefer: Vec::new(),
            hand_over_margin: Load::from_hundredths(100),
            hand_over_cost: Load::from_hundredths(25),
            hand_over_hold: Duration::from_secs(30),
            hand_over_cool_down: Duration::from_secs(60),
            disk_stall: Duration::from_millis(500),
            broken: Vec::new(),
        }
    }
}

/// How a coordinator is elected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Strategy {
    /// The least-loaded node is nominated and Raft confirms it.
    #[default]
    Bully,
    /// Raft's own randomised timeouts: the same code with the dead-man switch always on.
    Raft,
}

/// Which nodes the first start of a cluster waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum FirstStart {
    /// Every configured node.
    #[default]
    Everybody,
    /// Any majority (`--bootstrap`, given to one node only). The other nodes are added later.
    Majority,
    /// None: this node begins no cluster, but waits until an existing one takes it in (`--join`).
    Never,
}

/// The rules that tests break on purpose, one at a time. The model checker or the simulation of loads must notice each broken rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Rule {
    /// E2: a coordinator is announced only when Raft has confirmed it.
    AnnounceConfirmed,
    /// E2: messages and reports that are older than the latest known term change nothing.
    CompareTerms,
    /// E1: a node whose log is behind that of a majority is not nominated.
    CheckLogs,
    /// E1: loads are frozen for a vacancy.
    FreezeLoads,
    /// E2: two campaigns of one node in one vacancy are a back-off apart.
    BackOff,
    /// E3: a death counts only when a majority found it.
    AgreeOnDeath,
    /// E3: an agreement about a leadership older than the latest term counts for nothing.
    ThisLeadership,
    /// E4: the lead moves only to a node that is less loaded by at least the margin.
    Margin,
    /// E4: the lead moves only to a node that has been less loaded for the hold time.
    Hold,
    /// E4: the lead moves to a better node only after the cool-down.
    CoolDown,
    /// E4: a node is handed the lead only when it has caught up.
    HandOverToCaughtUp,
}
