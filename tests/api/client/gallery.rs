//! Tests the gallery's routes against a real node, without a browser.

use std::fs;

use serde_json::{Value, json};
use testkit::SharingFixture;
use testkit::local_pages::PageServerProcess;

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
    assert!(alice.get(&format!("preview-of-own?image={image}")).await["preview"].is_string());

    let inbox = bob.get("letters").await;
    let bob_id = inbox["user"].as_str().unwrap();
    let offer = &inbox["letters"][0]["number"];
    let preview = bob.get(&format!("preview-of-offer?letter={offer}")).await;
    assert!(preview["preview"].is_string());
    let file: String = bob.post(&format!("fetch?number={offer}"), Vec::new()).await.json().await.unwrap();
    assert!(fixture.path("bob").join(file).is_file());
    assert_eq!(bob.get(&format!("preview?image={image}")).await, preview);

    let opened = bob.post(&format!("open?image={image}"), Vec::new()).await;
    assert_eq!(opened.headers()["x-left"], "8");
    assert_eq!(opened.headers()["x-name"], "cat%2Epng");
    assert_eq!(opened.bytes().await.unwrap(), fixture.original);
    assert_eq!(bob.get("pictures").await[0]["is_unseen"], true);
    bob.post(&format!("seen?image={image}"), Vec::new()).await;
    fixture.run_ok("lease @bob --views 2 --for 1h --user bob").await;

    bob.post(&format!("request?image={image}&views=4"), Vec::new()).await;
    let requests = alice.get("letters").await;
    let approval = json!({"approve": {"number": requests["letters"][0]["number"]}});
    alice.post("letters", approval.to_string().into()).await;
    alice.post_json("give", json!({"holder": bob_id, "images": [image]})).await;
    let received = bob.get("pictures").await;
    assert_eq!(received[0]["right"]["left"], 8 - 2 + 4 + 1);
    assert_eq!(received[0]["owner"], "alice");
    assert_eq!(received[0]["is_unseen"], false);
    assert_eq!(received[0]["has_preview"], true);

    let owned = alice.get("own").await;
    assert_eq!(owned["photos"][0]["access"][0]["left"], received[0]["right"]["left"]);
    let history = alice.post_json("views", owned["photos"][0]["copies"].clone()).await;
    assert_eq!(owned["photos"][0]["access"][0]["last_view"], history[0]["at"]);
    let views: Value = history.as_array().unwrap().iter().map(|view| json!([view["viewer"], view["leased"]])).collect();
    assert_eq!(views, json!([["bob", 2], ["bob", null]]));

    alice.post_json("revoke", json!({"name": "bob", "images": [image]})).await;
    let revoked = bob.get("pictures").await;
    assert_eq!(revoked[0]["right"]["left"], 0);
    assert_eq!(revoked[0]["has_preview"], false);
}
