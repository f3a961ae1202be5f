//! Tests that each list continues after the last item of its previous page.

use std::collections::BTreeMap;

use image_cloud_protocol::id::{ClusterId, ImageId, UserId};
use image_cloud_protocol::inbox::{InboxItem, InboxItemKind, InboxItemState};
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::sharing_api::OwnedImage;
use image_cloud_protocol::user::{UnixMillis, User};
use serde::Serialize;
use serde_json::json;

use super::{Cluster, UserRequestSigner, new_request_id};
use crate::test_fixtures::{connect, json_response, rejection, start_node};

/// Serves the first two items as one page, and the rest after `cursor`.
async fn serve_pages(field: &str, items: &[impl Serialize], cursor: String) -> Cluster {
    let (first, second) = items.split_at(2);
    let first = json!({"commit": 1, field: first, "more": true});
    let second = json!({"commit": 1, field: second, "more": false});
    let respond = move |path: &str| match path.split(['?', '&']).find_map(|part| part.strip_prefix("after=")) {
        None | Some("0") => json_response(&first),
        Some(after) if after == cursor => json_response(&second),
        Some(_) => rejection(ProblemCode::BadRequest),
    };
    connect(&[start_node(respond).await])
}

fn signer() -> UserRequestSigner {
    UserRequestSigner::generate(ClusterId([1; 32])).unwrap()
}

fn user(byte: u8) -> User {
    User { id: UserId([byte; 32]), name: "alice".into(), keys: signer().keys(), is_expelled: false, reset: None }
}

#[tokio::test]
async fn users_span_pages() {
    let users = [1, 2, 3].map(user);
    let cluster = serve_pages("users", &users, users[1].id.to_string()).await;
    assert_eq!(cluster.users(None, new_request_id()).await.unwrap(), users);
}

#[tokio::test]
async fn images_span_pages() {
    let images = [1, 2, 3].map(|byte| OwnedImage {
        image: ImageId([byte; 32]),
        expires: None,
        rights: BTreeMap::new(),
        entries: 0,
    });
    let cluster = serve_pages("images", &images, images[1].image.to_string()).await;
    assert_eq!(cluster.images(&signer(), new_request_id()).await.unwrap(), images);
}

#[tokio::test]
async fn inbox_spans_pages_and_a_later_item_does_not_replace_an_absent_one() {
    let items = [3, 5, 8].map(|number| InboxItem {
        number,
        from: user(1),
        to: None,
        image: ImageId([2; 32]),
        at: UnixMillis(0),
        until: UnixMillis(0),
        kind: InboxItemKind::Request { views: 1 },
        state: InboxItemState::Open,
        name: String::new(),
        left: None,
        presence: None,
        blob: None,
    });
    let cluster = serve_pages("letters", &items, "5".into()).await;
    assert_eq!(cluster.list_inbox(&signer()).await.unwrap(), items);
    assert_eq!(cluster.inbox_item(&signer(), 6).await.unwrap(), None);
}
