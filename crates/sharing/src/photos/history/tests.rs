//! Computers that write, exchange and crash in any order, with a cluster that is restored and loses blobs.

use image_cloud_protocol::owner::MAX_RECORD_FOOTPRINT_BYTES;
use image_cloud_protocol::user::UnixMillis;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::photos::blocks::Blocks;
use crate::photos::entry::{Lift, Place};

#[derive(Clone)]
struct StoredPart {
    part: Part,
    json: Vec<u8>,
    is_lost: bool,
}

struct Owner {
    random: SmallRng,
    key: UserKeyId,
    cluster: Vec<StoredPart>,
    computers: [History; 2],
}

fn bob() -> Scope {
    Scope::Name("bob".into())
}

fn photo(number: u8) -> Contents {
    Contents::from_bytes(&[number])
}

fn seen(number: u8, path_bytes: usize) -> Entry {
    let place = Some(Place::Path(format!("/{}/{number}.jpg", "x".repeat(path_bytes))));
    Entry::Seen { contents: photo(number), place, taken: None, previous: None }
}

fn block(number: u8) -> Entry {
    Entry::Block(Block::new(bob(), None, vec![photo(number)]))
}

fn lift(number: u8) -> Entry {
    Entry::Lift(Lift { contents: photo(number), scope: bob(), to: bob(), at: UnixMillis(0) })
}

fn is_blocked(history: &History, number: u8) -> bool {
    let record = history.record();
    !Blocks::new(&record, vec![bob()]).bars(&record, &photo(number)).is_empty()
}

impl Owner {
    fn new(seed: u64) -> Owner {
        let random = SmallRng::seed_from_u64(seed);
        Owner { random, key: UserKeyId([0; 8]), cluster: Vec::new(), computers: Default::default() }
    }

    fn write(&mut self, computer: usize, entries: Vec<Entry>) -> RequestId {
        let id = RequestId(self.random.random());
        self.computers[computer].add(Line { id, entries, copies: Vec::new() });
        id
    }

    fn pull(&mut self, computer: usize) {
        let history = &self.computers[computer];
        let mut exchange = Exchange::default();
        for stored in &self.cluster {
            let mut part = stored.part.clone();
            if stored.is_lost {
                part.key = None;
                part.lines = history.part(part.file.hash).map(|known| known.lines.clone()).unwrap_or_default();
            } else if history.part(part.file.hash).is_none() {
                exchange.arrived.extend(parse_lines(&stored.json).unwrap());
            }
            exchange.parts.push(part);
        }
        if let Some(Merge { exchange, repeated }) = history.merge(exchange, false) {
            self.computers[computer].apply(exchange);
            self.write(computer, repeated);
        }
    }

    /// With `crashes`, the computer never learns that its write was applied.
    fn push(&mut self, computer: usize, crashes: bool) {
        let Some(upload) = self.computers[computer].next_upload(self.key) else { return };
        if upload.last != self.cluster.last().map(|stored| stored.part.file.hash) {
            return;
        }
        self.cluster.truncate(upload.keep);
        let mut exchange = Exchange { after: upload.after, ..Exchange::default() };
        for Chunk { lines, json } in upload.chunks {
            let file = BlobRef { hash: FileHash(self.random.random()), bytes: json.len() as u64 };
            let part = Part { file, is_inline: upload.is_inline, key: Some(self.key), lines };
            self.cluster.push(StoredPart { part: part.clone(), json, is_lost: false });
            exchange.parts.push(part);
        }
        if !crashes {
            self.computers[computer].apply(exchange);
        }
    }

    fn settle(&mut self) {
        for computer in [0, 1, 0] {
            self.pull(computer);
            self.push(computer, false);
        }
    }
}

#[test]
fn computers_end_with_every_line_once_and_in_the_same_order() {
    for seed in 0..40 {
        let mut owner = Owner::new(seed);
        let mut written = BTreeSet::new();
        let mut backup = Vec::new();
        for _ in 0..60 {
            let computer = owner.random.random_range(0..2);
            let number = owner.random.random_range(0..3);
            match owner.random.random_range(0..20) {
                0..3 => _ = written.insert(owner.write(computer, vec![seen(number, 0), block(number)])),
                3..5 => _ = written.insert(owner.write(computer, vec![lift(number)])),
                5 => _ = written.insert(owner.write(computer, vec![seen(number, 140 << 10)])),
                6..11 => owner.pull(computer),
                11..15 => owner.push(computer, false),
                15 => owner.push(computer, true),
                16 => backup.clone_from(&owner.cluster),
                17 => owner.cluster.clone_from(&backup),
                18 => owner.cluster.iter_mut().for_each(|stored| stored.is_lost |= !stored.part.is_inline),
                _ => owner.key = UserKeyId(owner.random.random()),
            }
            let inline = owner.cluster.iter().filter(|stored| stored.part.is_inline);
            assert!(inline.map(|stored| stored.part.file.bytes).sum::<u64>() < MAX_RECORD_FOOTPRINT_BYTES / 2);
        }
        owner.settle();

        let stored: Vec<RequestId> = owner.cluster.iter().flat_map(|stored| stored.part.lines.clone()).collect();
        let distinct = BTreeSet::from_iter(stored.iter().copied());
        assert!(distinct.len() == stored.len() && distinct.is_superset(&written), "seed {seed}");
        assert!(
            owner.cluster.iter().all(|stored| !stored.is_lost && stored.part.key == Some(owner.key)),
            "seed {seed}"
        );
        for history in &owner.computers {
            assert_eq!(Vec::from_iter(history.ids_after(0)), stored, "seed {seed}");
            assert!(history.next_upload(owner.key).is_none(), "seed {seed}");
        }
    }
}

#[test]
fn lift_frees_only_the_blocks_that_its_writer_knew() {
    for first_to_push in 0..2 {
        let mut owner = Owner::new(0);
        owner.write(0, vec![seen(1, 0), seen(2, 0), block(1), block(2)]);
        owner.settle();
        owner.write(0, vec![lift(1), lift(2)]);
        owner.write(1, vec![block(1)]);
        owner.push(first_to_push, false);
        owner.pull(1 - first_to_push);
        assert!(owner.computers[1 - first_to_push].to_enforce.contains(&photo(1)));
        owner.push(1 - first_to_push, false);
        owner.settle();
        for history in &owner.computers {
            assert_eq!([is_blocked(history, 1), is_blocked(history, 2)], [true, false], "{first_to_push}");
        }
    }
}

#[test]
fn only_the_blocks_that_a_restore_has_lost_are_enforced() {
    let mut owner = Owner::new(0);
    owner.write(0, vec![seen(1, 0), seen(2, 0), block(1)]);
    owner.settle();
    let backup = owner.cluster.clone();
    owner.write(0, vec![block(2)]);
    owner.settle();
    assert!(owner.computers.iter().all(|history| history.to_enforce.is_empty()));

    owner.cluster = backup;
    owner.pull(1);
    assert_eq!(owner.computers[1].to_enforce, [photo(2)].into());
}

#[test]
fn upload_sends_only_new_lines_until_the_inline_parts_become_a_blob() {
    let mut owner = Owner::new(0);
    let mut sent_bytes = 0;
    for _ in 0..100 {
        owner.write(0, vec![seen(1, 10 << 10)]);
        let upload = owner.computers[0].next_upload(owner.key).unwrap();
        sent_bytes += upload.chunks.iter().map(|chunk| chunk.json.len()).sum::<usize>();
        owner.push(0, false);
    }
    let stored_bytes: usize = owner.cluster.iter().map(|stored| stored.json.len()).sum();
    assert!(sent_bytes < 2 * stored_bytes);
    assert_eq!(owner.cluster.iter().filter(|stored| !stored.part.is_inline).count(), 4);
}

#[test]
fn lift_in_a_lost_blob_does_not_free_a_later_block() {
    let mut owner = Owner::new(0);
    owner.write(0, vec![seen(1, 300 << 10), block(1), lift(1)]);
    owner.push(0, false);
    owner.write(0, vec![seen(1, 0), block(1)]);
    owner.push(0, false);
    owner.cluster[0].is_lost = true;
    owner.pull(1);
    owner.push(1, false);
    owner.settle();
    assert!(owner.computers.iter().all(|history| is_blocked(history, 1)));
}
