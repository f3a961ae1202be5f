//! Measures the relay's overhead on the nodes: many idle users awaiting connections, and ten concurrent transfers
//! through one node.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use futures::{StreamExt, stream};
use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::inbox::{LetterRequest, Presence};
use image_cloud_base::protocol::sharing::Registration;
use image_cloud_client::api::fresh_id;
use image_cloud_client::sharing::Person;
use image_cloud_client::{ClientSettings, Cluster, Signer};
use testkit::TestCluster;
use tokio::io::{AsyncReadExt, copy, repeat, sink};
use tokio::time::sleep;

use crate::support::{cpu_seconds, memory_mib, verdict};
use crate::{NOWHERE, Scene, peak_mib};

/// How often each user's client announces its presence.
const ROUND: Duration = Duration::from_secs(60);
const SHARE_TARGET: f64 = 0.01;

const AT_ONCE: usize = 32;

const OF_ONE: usize = 5;
const BYTES: u64 = 200 << 20;
const MORE_MEMORY_TARGET_MIB: f64 = 8.0;

/// Measures the leader's CPU usage while the given number of users are online and waiting on its relay.
pub async fn many(people: usize) {
    let cluster = TestCluster::start(3, "").await;
    let leader = cluster.settled().await.node;
    let process = process_of(&cluster, leader);
    let nodes = cluster.urls().iter().map(|url| url.parse().unwrap()).collect();
    let calls = Cluster::new(ClientSettings::new(nodes, 1)).unwrap();
    let id = calls.identity().await.unwrap().cluster_id;
    let registered = stream::iter(0..people).map(async |number| {
        let signer = Signer::fresh(id).unwrap();
        let registration = Registration { name: format!("peer{number}"), keys: signer.keys(), invitation: None };
        calls.register(&signer, fresh_id(), &registration).await.unwrap();
        signer
    });
    let signers: Vec<Signer> = registered.buffered(AT_ONCE).collect().await;
    calls.status().await;

    let before = cpu_seconds(process);
    sleep(ROUND).await;
    let alone = cpu_seconds(process) - before;
    let before = cpu_seconds(process);
    let turns = signers.iter().enumerate().map(async |(number, signer)| {
        // Spread the announcements over the interval in whole seconds, as real clients do.
        let until = Duration::from_secs(ROUND.as_secs() * number as u64 / people as u64);
        sleep(until).await;
        let presence = Presence { addresses: vec![NOWHERE.parse().unwrap()], node: Some(leader) };
        calls.write_letter(signer, fresh_id(), &LetterRequest::Appear(presence)).await.unwrap();
        let _line = calls.joint(signer, leader, None).await.unwrap();
        sleep(ROUND - until).await;
    });
    join_all(turns).await;
    let cost = (cpu_seconds(process) - before - alone) / ROUND.as_secs_f64();
    let verdict = verdict("≤ 1 %", || cost <= SHARE_TARGET);
    println!("  {people} people who wait: {:.2} % of a core at the leader, {verdict}", cost * 100.0);
}

/// Measures a node's memory growth while it relays five concurrent transfers for each of two recipients.
pub async fn transfers() {
    let scene = Scene::begin(1, 100_000).await;
    let [alice, bob, carol] =
        join_all(["alice", "bob", "carol"].map(|name| scene.person(name))).await.try_into().ok().unwrap();
    let node = alice.cluster.any_node(alice.signer()).await.unwrap();
    alice.offer(&scene.files[0], carol.identity.user()).await.unwrap();
    alice.write(&LetterRequest::Appear(Presence { addresses: Vec::new(), node: Some(node) })).await.unwrap();
    let line = async |reader: &Person| {
        let letter = reader.letters().await.unwrap().pop().unwrap().letter.number;
        let waiting = alice.cluster.joint(alice.signer(), node, None);
        let (waiting, calling) = tokio::join!(waiting, reader.cluster.joint(reader.signer(), node, Some(letter)));
        (waiting.unwrap(), calling.unwrap())
    };
    let mut lines = Vec::new();
    for reader in [&bob, &carol] {
        for _ in 0..OF_ONE {
            lines.push(line(reader).await);
        }
    }
    let process = process_of(&scene.cluster, node);
    let before = memory_mib(process);
    // Reset the process's peak RSS (`VmHWM`).
    std::fs::write(format!("/proc/{process}/clear_refs"), "5").unwrap();
    let sent = lines.into_iter().map(async |(mut from, to)| {
        let (mut sent, mut got, mut nowhere) = (repeat(7).take(BYTES), to.take(BYTES), sink());
        tokio::try_join!(copy(&mut sent, &mut from), copy(&mut got, &mut nowhere)).map(|_| ())
    });
    try_join_all(sent).await.unwrap();
    let more = peak_mib(process).unwrap() - before;
    let verdict = verdict("≤ 8 MiB", || more <= MORE_MEMORY_TARGET_MIB);
    println!("  {} transfers at once through a node: {more:.1} MiB more there, {verdict}", 2 * OF_ONE);
}

fn process_of(cluster: &TestCluster, node: NodeId) -> u32 {
    cluster.pids()[usize::from(node.0) - 1]
}
