//! Measures the relay's overhead on the nodes: many idle users awaiting connections, and ten concurrent transfers
//! through one node.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use futures::{StreamExt, stream};
use image_cloud_client::api::new_request_id;
use image_cloud_client::{ClientSettings, Cluster, UserRequestSigner};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::inbox::{InboxRequest, UserPresence};
use image_cloud_protocol::sharing_api::RegisterUserRequest;
use image_cloud_sharing::UserSession;
use testkit::TestCluster;
use tokio::io::{AsyncReadExt, copy, repeat, sink};
use tokio::time::sleep;

use crate::support::{cpu_seconds, format_verdict, memory_mib};
use crate::{P2pTransferFixture, UNREACHABLE_ADDRESS, peak_mib};

/// How often each user's client announces its presence.
const PRESENCE_INTERVAL: Duration = Duration::from_secs(60);
const LEADER_CPU_TARGET: f64 = 0.01;

const MAX_CONCURRENT_REGISTRATIONS: usize = 32;

const TRANSFERS_PER_RECIPIENT: usize = 5;
const BYTES_PER_TRANSFER: u64 = 200 << 20;
const MEMORY_GROWTH_TARGET_MIB: f64 = 8.0;

/// Measures the leader's CPU usage while the given number of users are online and waiting on its relay.
pub async fn bench_idle_users(users: usize) {
    let cluster = TestCluster::start(3, "").await;
    let leader = cluster.wait_until_stable().await.node;
    let pid = node_pid(&cluster, leader);
    let nodes = cluster.urls().iter().map(|url| url.parse().unwrap()).collect();
    let client = Cluster::new(ClientSettings::new(nodes, 1)).unwrap();
    let cluster_id = client.identity().await.unwrap().cluster_id;
    let registrations = stream::iter(0..users).map(async |number| {
        let signer = UserRequestSigner::generate(cluster_id).unwrap();
        let registration = RegisterUserRequest { name: format!("peer{number}"), keys: signer.keys(), invitation: None };
        client.register(&signer, new_request_id(), &registration).await.unwrap();
        signer
    });
    let signers: Vec<UserRequestSigner> = registrations.buffered(MAX_CONCURRENT_REGISTRATIONS).collect().await;
    client.status().await;

    let before = cpu_seconds(pid);
    sleep(PRESENCE_INTERVAL).await;
    let baseline = cpu_seconds(pid) - before;
    let before = cpu_seconds(pid);
    let sessions = signers.iter().enumerate().map(async |(number, signer)| {
        // Spread the announcements over the interval in whole seconds, as real clients do.
        let offset = Duration::from_secs(PRESENCE_INTERVAL.as_secs() * number as u64 / users as u64);
        sleep(offset).await;
        let presence = UserPresence { addresses: vec![UNREACHABLE_ADDRESS.parse().unwrap()], node: Some(leader) };
        client.send_inbox_request(signer, new_request_id(), &InboxRequest::Appear(presence)).await.unwrap();
        let _relay = client.open_relay(signer, leader, None).await.unwrap();
        sleep(PRESENCE_INTERVAL - offset).await;
    });
    join_all(sessions).await;
    let cost = (cpu_seconds(pid) - before - baseline) / PRESENCE_INTERVAL.as_secs_f64();
    let verdict = format_verdict("≤ 1%", || cost <= LEADER_CPU_TARGET);
    println!("  {users} idle users: {:.2}% of a core on the leader, {verdict}", cost * 100.0);
}

/// Measures a node's memory growth while it relays five concurrent transfers for each of two recipients.
pub async fn bench_relayed_transfers() {
    let fixture = P2pTransferFixture::start(1, 100_000).await;
    let [alice, bob, carol] =
        join_all(["alice", "bob", "carol"].map(|name| fixture.open_session(name))).await.try_into().ok().unwrap();
    let node = alice.cluster.pick_relay_node(alice.signer()).await.unwrap();
    alice.offer(&fixture.files[0], carol.identity.user()).await.unwrap();
    alice
        .send_inbox_request(&InboxRequest::Appear(UserPresence { addresses: Vec::new(), node: Some(node) }))
        .await
        .unwrap();
    let open_relay = async |recipient: &UserSession| {
        let item_number = recipient.inbox().await.unwrap().pop().unwrap().item.number;
        let listener = alice.cluster.open_relay(alice.signer(), node, None);
        let (listener, dialer) =
            tokio::join!(listener, recipient.cluster.open_relay(recipient.signer(), node, Some(item_number)));
        (listener.unwrap(), dialer.unwrap())
    };
    let mut relays = Vec::new();
    for recipient in [&bob, &carol] {
        for _ in 0..TRANSFERS_PER_RECIPIENT {
            relays.push(open_relay(recipient).await);
        }
    }
    let pid = node_pid(&fixture.cluster, node);
    let before = memory_mib(pid);
    // Reset the process's peak RSS (`VmHWM`).
    std::fs::write(format!("/proc/{pid}/clear_refs"), "5").unwrap();
    let copies = relays.into_iter().map(async |(mut from, to)| {
        let (mut source, mut received, mut discard) =
            (repeat(7).take(BYTES_PER_TRANSFER), to.take(BYTES_PER_TRANSFER), sink());
        tokio::try_join!(copy(&mut source, &mut from), copy(&mut received, &mut discard)).map(|_| ())
    });
    try_join_all(copies).await.unwrap();
    let growth = peak_mib(pid).unwrap() - before;
    let verdict = format_verdict("≤ 8 MiB", || growth <= MEMORY_GROWTH_TARGET_MIB);
    println!(
        "  {} concurrent relayed transfers: node memory grew by {growth:.1} MiB, {verdict}",
        2 * TRANSFERS_PER_RECIPIENT
    );
}

fn node_pid(cluster: &TestCluster, node: NodeId) -> u32 {
    cluster.pids()[usize::from(node.0) - 1]
}
