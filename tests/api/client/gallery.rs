//! Tests the gallery's routes against a real node, without a browser.

use std::fs;

use serde_json::{Value, json};
use testkit::SharingFixture;
use testkit::local_pages::PageServerProcess;

use super::dashboard::get;

async fn open_gallery(fixture: &SharingFixture, user: &str) -> PageServerProcess {
    fs::create_dir(fixture.path(user)).unwrap();
    let serve = fixture.expand_args(&format!("serve --user {user} --page-port 0 --pictures @{user}"));
    PageServerProcess::start(fixture.cluster.client_command(&serve)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn views_are_offered_spent_requested_granted_and_revoked() {
    let fixture = SharingFixture::start(&["alice", "bob"]).await;
    let alice = open_gallery(&fixture, "alice").await;
    let bob = open_gallery(&fixture, "bob").await;
    let response = alice.post("lock?name=cat.png&to=bob=9&preview=sharp", fixture.original.clone()).await;
    let sealed: Value = response.json().await.unwrap();
    let image = sealed["image"].as_str().unwrap();
    assert!(get(&alice.address, &format!("preview-of-own?image={image}")).await["preview"].is_string());

    let inbox = get(&bob.address, "letters").await;
    let bob_id = inbox["user"].as_str().unwrap();
    let offer = &inbox["letters"][0]["number"];
    let preview = get(&bob.address, &format!("preview-of-offer?letter={offer}")).await;
    assert!(preview["preview"].is_string());
    let file: String = bob.post(&format!("fetch?number={offer}"), Vec::new()).await.json().await.unwrap();
    assert!(fixture.path("bob").join(file).is_file());
    assert_eq!(get(&bob.address, &format!("preview?image={image}")).await, preview);

    let opened = bob.post(&format!("open?image={image}"), Vec::new()).await;
    assert_eq!(opened.headers()["x-left"], "8");
    assert_eq!(opened.headers()["x-name"], "cat%2Epng");
    assert_eq!(opened.bytes().await.unwrap(), fixture.original);
    assert_eq!(get(&bob.address, "pictures").await[0]["is_unseen"], true);
    bob.post(&format!("seen?image={image}"), Vec::new()).await;
    fixture.run_ok("lease @bob --views 2 --for 1h --user bob").await;

    bob.post(&format!("request?image={image}&views=4"), Vec::new()).await;
    let requests = get(&alice.address, "letters").await;
    let approval = json!({"approve": {"number": requests["letters"][0]["number"]}});
    alice.post("letters", approval.to_string().into()).await;
    alice.post(&format!("give?image={image}&reader={bob_id}"), Vec::new()).await;
    let received = get(&bob.address, "pictures").await;
    assert_eq!(received[0]["right"]["left"], 8 - 2 + 4 + 1);
    assert_eq!(received[0]["owner"], "alice");
    assert_eq!(received[0]["is_unseen"], false);
    assert_eq!(received[0]["has_preview"], true);

    let owned = get(&alice.address, "own").await;
    assert_eq!(owned[0]["readers"][0]["right"], received[0]["right"]);
    let entries = &owned[0]["locked"][0]["entries"];
    let history = get(&alice.address, &format!("views?image={image}&entries={entries}")).await;
    let views: Value = history.as_array().unwrap().iter().map(|view| json!([view["who"], view["leased"]])).collect();
    assert_eq!(views, json!([["bob", 2], ["bob", null]]));

    alice.post(&format!("take-back?image={image}&reader={bob_id}"), Vec::new()).await;
    let revoked = get(&bob.address, "pictures").await;
    assert_eq!(revoked[0]["right"]["left"], 0);
    assert_eq!(revoked[0]["has_preview"], false);
}
