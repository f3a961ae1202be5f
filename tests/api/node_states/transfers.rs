//! Downloads and relays have sent their status before a failure starts, so the failure must cut them off.

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_protocol::blobs::route::BLOBS;
use image_cloud_protocol::inbox::route::{INBOX, RELAY};
use reqwest::{RequestBuilder, Response, Upgraded};
use serde_json::{Value, json};
use testkit::users::{TestUser, read_header, unique_request_id};
use testkit::{WAIT_TIMEOUT, test_png, wait_for};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::fixture::{Role, State, TestNode};
use super::routes::{signed, with_upgrade};

/// Four times the largest send buffer of a Linux socket, so that an unread download stays in progress.
const BLOB_BYTES: usize = 16 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn failure_cuts_off_downloads_and_relays() {
    let node = TestNode::prepare(State::Failed, Role::Alone).await;
    let bob = TestUser::register(&node.cluster, "bob", 2).await;
    let offer = offer_stored_image(&node, &bob).await;

    let presence = json!({"appear": {"addresses": [], "node": node.id}});
    let _: Value = node.user.post_with_retries(&node.cluster, INBOX, &presence, unique_request_id()).await.unwrap();

    let download = send(signed(&node, &bob, "GET", &format!("{BLOBS}?letter={offer}"), Vec::new())).await;
    let mut owner = open_relay(&node, &node.user, RELAY).await;
    let mut recipient = open_relay(&node, &bob, &format!("{RELAY}?letter={offer}")).await;
    owner.write_u8(1).await.unwrap();
    assert_eq!(read_byte(&mut recipient).await, Some(1));

    node.cluster.inject_failure(node.id, Duration::from_millis(1)).await;
    owner.write_u8(2).await.unwrap();
    assert_eq!(read_byte(&mut recipient).await, None, "the relay should end");
    assert!(download.bytes().await.is_err(), "the download should end early");
}

/// Returns the offer's number.
async fn offer_stored_image(node: &TestNode, recipient: &TestUser) -> u64 {
    let image = node.user.seal(&node.url(""), &test_png(1), &format!("&to={}%3D1", recipient.name)).await.unwrap();
    let upload = send(signed(node, &node.user, "PUT", BLOBS, vec![7; BLOB_BYTES])).await;
    let blob: Value = upload.json().await.unwrap();
    let offer = json!({"offer": {
        "header": BASE64_STANDARD.encode(read_header(&image)),
        "to": recipient.user,
        "bytes": BLOB_BYTES,
        "hash": blob["hash"],
        "kept": {"file": blob, "key": BASE64_STANDARD.encode([0; 80])},
    }});
    let response: Value = node.user.post_with_retries(&node.cluster, INBOX, &offer, unique_request_id()).await.unwrap();
    response["number"].as_u64().unwrap()
}

async fn open_relay(node: &TestNode, user: &TestUser, path: &str) -> Upgraded {
    let request = with_upgrade(signed(node, user, "GET", path, Vec::new()));
    send(request).await.upgrade().await.unwrap()
}

/// Retries after a server error, which a busy computer can cause.
async fn send(request: RequestBuilder) -> Response {
    let response = wait_for("the request is served", async || {
        let response = request.try_clone().unwrap().send().await.unwrap();
        (!response.status().is_server_error()).then_some(response)
    });
    response.await.error_for_status().unwrap()
}

async fn read_byte(connection: &mut Upgraded) -> Option<u8> {
    timeout(WAIT_TIMEOUT, connection.read_u8()).await.unwrap().ok()
}
