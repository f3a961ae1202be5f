//! Random sequences of faults on a simulated cluster. The operator waits until the cluster is ready before each fault,
//! and for one full scrub after corruption. Then:
//!
//! 1. A shared blob always has an intact copy, and is never reported as lost.
//! 2. The cluster becomes ready, even if blobs were destroyed. Those are reported as lost, until a copy reappears.
//!
//! `BLOB_SEQUENCES` sets the number of sequences.

use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};

use super::*;

const OPERATIONS: usize = 40;
const MAX_ROUNDS: usize = 2000;

/// A mistake in the code around the core, which the checker must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    SilenceConfirmsAbsence,
    EmptiedDiskIsNotScanned,
    QuarantineDeletes,
    ScrubSkipsHash,
}

#[derive(Clone, Copy)]
struct SimulatedFile {
    copy: BlobCopy,
    is_intact: bool,
}

#[derive(Default)]
struct SimulatedNode {
    disk: BTreeMap<FileHash, SimulatedFile>,
    saved_timers: BlobQuarantineTracker,
    scrub: ScrubProgress,
    finished_passes: usize,
    core: BlobLifecycle,
    collector: BlobCollector,
    known_references: BTreeSet<BlobRef>,
    running: Vec<Vec<BlobRef>>,
    skips_scans: bool,
}

impl SimulatedNode {
    fn write(&mut self, blob: BlobRef, modified: UnixMillis) {
        let copy = BlobCopy { blob, modified, location: CopyLocation::Live };
        self.disk.insert(blob.hash, SimulatedFile { copy, is_intact: true });
    }

    /// Whether the node has an intact copy. Restores a quarantined copy, and sets a corrupt one aside.
    fn verify(&mut self, blob: BlobRef, wall_time: UnixMillis) -> bool {
        let Some(file) = self.disk.get_mut(&blob.hash) else { return false };
        match (file.is_intact, file.copy.location) {
            (true, CopyLocation::Live) => {}
            (true, _) => file.copy = BlobCopy { blob, modified: wall_time, location: CopyLocation::Live },
            (false, _) => {
                file.copy.location = CopyLocation::SetAside;
                self.core.step(seconds(0), BlobInput::Damaged(blob));
            }
        }
        file.is_intact
    }

    fn restart(&mut self, wall_time: UnixMillis) {
        (self.core, self.known_references, self.running) = (BlobLifecycle::new(wall_time), BTreeSet::new(), Vec::new());
        self.collector = BlobCollector::default();
    }
}

#[derive(Clone, Default)]
struct SimulatedLedger {
    referenced: BTreeSet<BlobRef>,
    withdrawn: BTreeMap<FileHash, UnixMillis>,
}

struct Simulation {
    random: SmallRng,
    bug: Option<Bug>,
    now: MonotonicTime,
    wall_time: UnixMillis,
    nodes: BTreeMap<MemberId, SimulatedNode>,
    ledger: SimulatedLedger,
    backups: Vec<SimulatedLedger>,
    /// The blobs that must survive. An unreferenced blob is not repaired, so it stays here only until a disk is lost.
    protected: BTreeSet<BlobRef>,
    next_number: u16,
}

type Verdict = Result<(), String>;

impl Simulation {
    fn run(seed: u64, bug: Option<Bug>) -> Verdict {
        let mut random = SmallRng::seed_from_u64(seed);
        let nodes = (1..=random.random_range(2..=5_u64)).map(|node| (MemberId::from(node), SimulatedNode::default()));
        let mut simulation = Simulation {
            nodes: nodes.collect(),
            random,
            bug,
            now: seconds(0),
            wall_time: UnixMillis(10_000 * DAY_MS),
            ledger: SimulatedLedger::default(),
            backups: Vec::new(),
            protected: BTreeSet::new(),
            next_number: 10,
        };
        (0..OPERATIONS).try_for_each(|_| simulation.operate())?;
        simulation.wait_until_ready()
    }

    fn operate(&mut self) -> Verdict {
        self.next_number += 1;
        let target = self.ledger.referenced.iter().copied().choose(&mut self.random);
        match (self.random.random_range(0..14), target) {
            (0, Some(blob)) => {
                self.ledger.referenced.remove(&blob);
                self.ledger.withdrawn.insert(blob.hash, self.wall_time);
                self.protected.remove(&blob);
            }
            (1, _) => self.lose_disks()?,
            (2, _) => self.replace_member()?,
            (3, _) => self.backups.push(self.ledger.clone()),
            (4, _) => self.restore(),
            (5, _) => self.corrupt()?,
            (6, _) => self.jump_clock(),
            (7, Some(blob)) => self.destroy_and_recover(blob)?,
            (8, _) => {
                let member = self.random_member();
                self.nodes.get_mut(&member).unwrap().restart(self.wall_time);
            }
            (9, _) => (0..3).try_for_each(|_| self.round(Duration::from_secs(3600)))?,
            _ => self.share(),
        }
        self.round(Duration::from_secs(1))
    }

    fn random_member(&mut self) -> MemberId {
        *self.nodes.keys().choose(&mut self.random).unwrap()
    }

    fn share(&mut self) {
        let bytes = [100, CHUNK_BYTES, 5 << 20][self.random.random_range(0..3)];
        let blob = blob(self.next_number, bytes);
        let mut stored = BTreeSet::new();
        while stored.len() <= self.nodes.len() / 2 {
            stored.insert(self.random_member());
        }
        for member in stored {
            self.nodes.get_mut(&member).unwrap().write(blob, self.wall_time);
        }
        self.ledger.referenced.insert(blob);
        self.protected.insert(blob);
    }

    /// Empties all disks but one, while the nodes run.
    fn lose_disks(&mut self) -> Verdict {
        self.wait_until_ready()?;
        self.protected.retain(|blob| self.ledger.referenced.contains(blob));
        let survivor = self.random_member();
        for (_, node) in self.nodes.iter_mut().filter(|(member, _)| **member != survivor) {
            node.disk.clear();
            node.skips_scans = self.bug == Some(Bug::EmptiedDiskIsNotScanned);
        }
        Ok(())
    }

    fn replace_member(&mut self) -> Verdict {
        self.wait_until_ready()?;
        self.protected.retain(|blob| self.ledger.referenced.contains(blob));
        let old = self.random_member();
        self.nodes.remove(&old);
        self.nodes.entry(MemberId::from(u64::from(self.next_number))).or_default().restart(self.wall_time);
        Ok(())
    }

    /// Restores any backup, which may be older or newer than the current ledger.
    fn restore(&mut self) {
        if let Some(backup) = self.backups.iter().choose(&mut self.random) {
            self.ledger = backup.clone();
            self.nodes.values_mut().for_each(|node| node.restart(self.wall_time));
        }
    }

    /// Corrupts about half of the copies on all nodes but one, and waits for a pass that starts afterwards.
    fn corrupt(&mut self) -> Verdict {
        self.wait_until_ready()?;
        let survivor = self.random_member();
        for (member, node) in &mut self.nodes {
            for blob in self.ledger.referenced.iter().filter(|_| *member != survivor && self.random.random()) {
                node.disk.entry(blob.hash).and_modify(|file| file.is_intact = false);
            }
            node.finished_passes = 0;
        }
        self.wait("the scrub", Duration::from_secs(12 * 3600), |node| node.finished_passes >= 2)?;
        self.wait_until_ready()
    }

    /// A jump ahead expires every share.
    fn jump_clock(&mut self) {
        if self.random.random() {
            self.backups.push(self.ledger.clone());
            self.ledger.referenced.clear();
            self.wall_time.0 += 40 * DAY_MS;
        } else {
            self.wall_time.0 -= 40 * DAY_MS;
        }
    }

    fn destroy_and_recover(&mut self, blob: BlobRef) -> Verdict {
        self.protected.remove(&blob);
        self.nodes.values_mut().for_each(|node| _ = node.disk.remove(&blob.hash));
        self.wait_until_ready()?;
        if !self.nodes.values().all(|node| node.core.lost().contains(&blob)) {
            return Err("a destroyed blob is not reported as lost".to_owned());
        }
        if self.random.random() {
            let member = self.random_member();
            self.nodes.get_mut(&member).unwrap().write(blob, self.wall_time);
            self.wait("a copy that reappeared", Duration::from_secs(1), |node| node.core.is_stored(blob))?;
        }
        Ok(())
    }

    fn wait_until_ready(&mut self) -> Verdict {
        self.wait("readiness", Duration::from_secs(1), |node| node.core.status().missing == 0)
    }

    fn wait(&mut self, what: &str, interval: Duration, is_done: impl Fn(&SimulatedNode) -> bool) -> Verdict {
        for _ in 0..MAX_ROUNDS {
            self.round(interval)?;
            if self.nodes.values().all(&is_done) {
                return Ok(());
            }
        }
        Err(format!("timed out waiting for {what}"))
    }

    fn round(&mut self, elapsed: Duration) -> Verdict {
        self.now = self.now + elapsed;
        self.wall_time.0 += elapsed.as_millis() as u64;
        let members: BTreeSet<MemberId> = self.nodes.keys().copied().collect();
        for &member in &members {
            self.survey(member, &members);
            self.collect(member);
            self.scrub(member);
            for batch in std::mem::take(&mut self.nodes.get_mut(&member).unwrap().running) {
                if self.random.random() {
                    self.nodes.get_mut(&member).unwrap().running.push(batch);
                } else {
                    let outcomes = batch.into_iter().map(|blob| (blob, self.repair(member, blob))).collect();
                    self.step(member, BlobInput::Repaired(outcomes));
                }
            }
        }
        self.check()
    }

    fn survey(&mut self, member: MemberId, members: &BTreeSet<MemberId>) {
        let node = self.nodes.get_mut(&member).unwrap();
        let known = std::mem::replace(&mut node.known_references, self.ledger.referenced.clone());
        let added = self.ledger.referenced.difference(&known).copied().collect();
        let removed = known.difference(&self.ledger.referenced).copied().collect();
        let scan = BlobInput::Scanned(node.disk.values().map(|file| file.copy).collect());
        let inputs = [
            Some(BlobInput::Members(members.clone())),
            Some(BlobInput::References { added, removed }),
            (!node.skips_scans).then_some(scan),
            Some(BlobInput::Tick),
        ];
        inputs.into_iter().flatten().for_each(|input| self.step(member, input));
    }

    fn scrub(&mut self, member: MemberId) {
        let node = self.nodes.get_mut(&member).unwrap();
        let Some(batch) = node.core.next_scrub(self.wall_time, node.scrub) else { return };
        for &blob in batch.blobs.iter().filter(|_| self.bug != Some(Bug::ScrubSkipsHash)) {
            node.verify(blob, self.wall_time);
        }
        node.scrub = batch.finish(self.wall_time, Duration::from_millis(10));
        node.finished_passes += usize::from(batch.ends_pass);
    }

    /// Looks for a copy on the node's own disk and then on the others. A fifth of these attempts get no result.
    fn repair(&mut self, member: MemberId, blob: BlobRef) -> RepairOutcome {
        let peers: Vec<MemberId> = self.nodes.keys().copied().filter(|peer| *peer != member).collect();
        let mut confirmed = BTreeSet::new();
        for source in [member].into_iter().chain(peers) {
            if self.random.random_bool(0.2) {
                confirmed.extend((self.bug == Some(Bug::SilenceConfirmsAbsence)).then_some(source));
            } else if !self.nodes.get_mut(&source).unwrap().verify(blob, self.wall_time) {
                confirmed.insert(source);
            } else if self.random.random_bool(0.1) {
                return RepairOutcome::Exists;
            } else {
                self.nodes.get_mut(&member).unwrap().write(blob, self.wall_time);
                return RepairOutcome::Stored;
            }
        }
        RepairOutcome::AbsentOn(confirmed)
    }

    fn step(&mut self, member: MemberId, input: BlobInput) {
        let node = self.nodes.get_mut(&member).unwrap();
        node.running.extend(node.core.step(self.now, input));
    }

    fn collect(&mut self, member: MemberId) {
        let node = self.nodes.get_mut(&member).unwrap();
        let timers = node.collector.start(self.now).then(|| node.saved_timers.clone());
        let mut inventory = BlobInventory { copies: node.core.unreferenced(), timers };
        let claims = BlobClaims { withdrawn: self.ledger.withdrawn.clone(), ..BlobClaims::default() };
        for (UnreferencedBlob { hash, .. }, action) in node.collector.plan(self.wall_time, &mut inventory, &claims) {
            if action == BlobGcAction::Quarantine && self.bug != Some(Bug::QuarantineDeletes) {
                node.disk.entry(hash).and_modify(|file| file.copy.location = CopyLocation::Quarantined);
            } else {
                node.disk.remove(&hash);
            }
        }
        if let Some(timers) = inventory.timers {
            node.saved_timers = timers;
        }
    }

    fn check(&self) -> Verdict {
        for blob in &self.protected {
            if !self.nodes.values().any(|node| node.disk.get(&blob.hash).is_some_and(|file| file.is_intact)) {
                return Err("a blob has no intact copy".to_owned());
            }
            if self.nodes.values().any(|node| node.core.lost().contains(blob)) {
                return Err("a blob with an intact copy is reported as lost".to_owned());
            }
        }
        Ok(())
    }
}

#[test]
fn shared_blobs_survive_random_faults() {
    let sequences = std::env::var("BLOB_SEQUENCES").map_or(40, |count| count.parse().unwrap());
    for seed in 0..sequences {
        assert_eq!(Simulation::run(seed, None), Ok(()), "seed {seed}");
    }
}

#[test]
fn checker_detects_injected_bugs() {
    for (bug, violation) in [
        (Bug::SilenceConfirmsAbsence, "a blob with an intact copy is reported as lost"),
        (Bug::EmptiedDiskIsNotScanned, "a blob has no intact copy"),
        (Bug::QuarantineDeletes, "a blob has no intact copy"),
        (Bug::ScrubSkipsHash, "a blob has no intact copy"),
    ] {
        assert!((0..40).any(|seed| Simulation::run(seed, Some(bug)) == Err(violation.to_owned())), "{bug:?}");
    }
}
