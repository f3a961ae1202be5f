//! The promise: a link opens pictures as often as its owner says, in any browser, and shows them to nobody else.

use std::collections::BTreeMap;
use std::fs;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures::future::join_all;
use image_cloud::id::{ImageId, RequestId};
use image_cloud::identity::{LinkSecret, SecondKey};
use image_cloud::protocol::links::{LinkLook, LinkView, LinkViewRequest};
use image_cloud::protocol::problem::{Problem, ProblemCode};
use rustix::process::Signal;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::browser::Browser;
use crate::common::{DEADLINE, picture, wait_for};
use crate::sharing::Story;
use thirtyfour::prelude::*;

/// A link, used by a program instead of the page.
struct Opened {
    http: reqwest::Client,
    secret: LinkSecret,
    /// The ports for links of all nodes.
    nodes: Vec<String>,
}

impl Opened {
    fn new(story: &Story, url: &str) -> Opened {
        let secret = LinkSecret::parse(url.trim().split_once('#').unwrap().1).unwrap();
        let port = |node| story.cluster.http_address(node).port() + 2000;
        let nodes =
            story.cluster.running().into_iter().map(|node| format!("http://127.0.0.1:{}", port(node))).collect();
        Opened { http: reqwest::Client::builder().timeout(DEADLINE).build().unwrap(), secret, nodes }
    }

    async fn ask<T: DeserializeOwned>(&self, request: reqwest::RequestBuilder) -> Option<Result<T, Problem>> {
        let token = BASE64_STANDARD.encode(self.secret.token());
        let answer = request.header("authorization", format!("Image-Cloud-Link {token}")).send().await.ok()?;
        let (status, body) = (answer.status(), answer.bytes().await.ok()?);
        Some(match status.is_success() {
            true => Ok(serde_json::from_slice(&body).unwrap()),
            false => Err(Problem::read(&body, status.as_u16()).unwrap()),
        })
    }

    async fn look(&self) -> Result<LinkLook, Problem> {
        self.ask(self.http.get(format!("{}/look", self.nodes[0]))).await.unwrap()
    }

    async fn file(&self, hash: &str) -> Vec<u8> {
        let token = BASE64_STANDARD.encode(self.secret.token());
        let request = self.http.get(format!("{}/kept/{hash}", self.nodes[1 % self.nodes.len()]));
        let answer = request.header("authorization", format!("Image-Cloud-Link {token}")).send().await.unwrap();
        answer.bytes().await.unwrap().to_vec()
    }

    async fn list(&self) -> Value {
        let list = self.file(&self.look().await.unwrap().list.to_string()).await;
        serde_json::from_slice(&self.secret.list_key().open_one_of_several(&list).unwrap()).unwrap()
    }

    /// The header of the link's only picture, in base64.
    async fn header(&self) -> String {
        let list = self.list().await;
        let picture = &list["pictures"][0];
        let key = BASE64_STANDARD.decode(picture["key"].as_str().unwrap()).unwrap();
        let locked = self.file(picture["file"].as_str().unwrap()).await;
        let locked = SecondKey(key.try_into().unwrap()).open(locked).unwrap();
        let length = u32::from_be_bytes(locked[89..93].try_into().unwrap());
        BASE64_STANDARD.encode(&locked[..length as usize])
    }

    /// Asks for a view until some node decides.
    async fn view(&self, header: &str, id: u128) -> Result<LinkView, Problem> {
        let asked = LinkViewRequest { header: header.to_owned(), id: RequestId(id.to_be_bytes()) };
        let turn = std::cell::Cell::new(id as usize);
        wait_for("a node decides about the view", async || {
            turn.set(turn.get() + 1);
            let node = &self.nodes[turn.get() % self.nodes.len()];
            let request = self.http.post(format!("{node}/view")).body(serde_json::to_vec(&asked).unwrap());
            self.ask(request).await.filter(|answer| !answer.as_ref().is_err_and(|no| no.code.is_worth_a_retry()))
        })
        .await
    }
}

fn left(look: &LinkLook) -> Vec<u64> {
    let left: &BTreeMap<ImageId, u64> = &look.left;
    left.values().copied().collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_link_opens_a_picture_exactly_so_often() {
    let mut story = Story::begin(&["alice"]).await;
    let url = story.cluster.client(&story.words("share @photo.png --link Grandma=10 --user alice")).await.1;
    let link = Opened::new(&story, &url);
    let header = link.header().await;
    assert_eq!(left(&link.look().await.unwrap()), [10], "looking costs nothing");

    // 64 devices race for ten views, each asks twice, and the leader is killed.
    let leader = story.cluster.settled().await.node.0;
    let race = join_all((0..64).map(async |id| {
        let first = link.view(&header, id).await;
        (first.is_ok(), first == link.view(&header, id).await || first.is_err())
    }));
    let kill = async {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        story.cluster.signal(leader, Signal::KILL);
    };
    let (answers, ()) = tokio::join!(race, kill);
    assert_eq!(answers.iter().filter(|(is_open, _)| *is_open).count(), 10);
    assert!(answers.iter().all(|(_, is_same)| *is_same), "a repeated request has the same answer");
    story.cluster.ended(leader).await;
    story.cluster.spawn(leader);
    story.cluster.settled().await;
    assert_eq!(left(&link.look().await.unwrap()), [0]);

    // From the withdrawal on, not even a spent view opens anything.
    let list = story.done("links --user alice").await;
    assert!(list.contains("Grandma") && list.contains("0 of 10"), "{list}");
    let said = story.done("withdraw 1 --user alice").await;
    assert!(said.contains("link 1 is over"), "{said}");
    for id in 0..64 {
        assert_eq!(link.view(&header, id).await.unwrap_err().code, ProblemCode::NotFound);
    }
    assert_eq!(link.look().await.unwrap_err().code, ProblemCode::NotFound);
    assert!(story.done("links --user alice").await.contains("there is none"));
}

/// No locked file lies beside an original that was only put into links.
#[tokio::test(flavor = "multi_thread")]
async fn whoever_has_a_link_gets_more_views_by_name() {
    let story = Story::begin(&["alice", "bob"]).await;
    let url = story.cluster.client(&story.words("share @photo.png --link Grandma=1 --link Oma --user alice")).await.1;
    let link = Opened::new(&story, url.lines().next().unwrap());
    let header = link.header().await;
    // Many people may fetch at once: those beyond the first wait, and none is refused.
    let list = link.look().await.unwrap().list.to_string();
    let fetched = join_all((0..64).map(|_| link.file(&list))).await;
    assert!(fetched.iter().all(|file| *file == fetched[0] && !file.is_empty()));
    link.view(&header, 1).await.unwrap();
    assert_eq!(link.view(&header, 2).await.unwrap_err().code, ProblemCode::Denied);

    story.done("grant @photo.png Grandma --views 2 --user alice").await;
    assert_eq!(left(&link.look().await.unwrap()), [2], "the link stays the same");
    link.view(&header, 3).await.unwrap();
    story.done("quota @photo.png grandma --views 5 --user alice").await;
    assert_eq!(left(&link.look().await.unwrap()), [5]);
    let views = story.done("views @photo.png --user alice").await;
    assert_eq!(views.matches("viewed").count(), 2, "{views}");
    assert!(views.contains("Grandma") && views.contains("Oma"), "{views}");
    story.done("revoke @photo.png Grandma --user alice").await;
    assert_eq!(left(&link.look().await.unwrap()), [0]);

    // Another link to her, so the name alone is not enough.
    story.done("share @photo.png --link Grandma=1 --user alice").await;
    let said = story.ends(2, "grant @photo.png Grandma --views 1 --user alice").await;
    assert!(said.contains("say 1 or 3 instead of the name"), "{said}");
    story.done("grant @photo.png 3 --views 1 --user alice").await;
    let said = story.ends(3, "grant @photo.png Nobody --views 1 --user alice").await;
    assert!(said.contains("no user Nobody"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_image_removed_from_an_album_stays_removed_from_its_link() {
    let story = Story::on_nodes(1, &["alice"], "").await;
    fs::write(story.path("a-secret.png"), picture(1)).unwrap();
    fs::write(story.path("b-secret.png"), picture(2)).unwrap();
    // Alice encrypts one image on her other computer, so this one does not know its original.
    story.done("keys export --user alice -o @alice.toml").await;
    for command in ["keys import @alice.toml", "encrypt @b-secret.png --owner alice -o @locked_b-secret.png"] {
        story.cluster.done(&format!("{}-laptop", story.words(command))).await;
    }
    let create = "album Trip @photo.png @a-secret.png @locked_b-secret.png --link Grandma=3 --user alice";
    let link = Opened::new(&story, &story.client(create).await.1);
    let assert_only_photo = async |views| {
        let (look, list) = (link.look().await.unwrap(), link.list().await.to_string());
        assert_eq!(left(&look).into_iter().filter(|left| *left > 0).collect::<Vec<_>>(), [views]);
        assert!(list.contains("photo") && !list.contains("secret"), "{list}");
        assert!(!story.done("links --user alice").await.contains("secret"));
    };

    story.done("album Trip --remove a-secret.png --remove locked_b-secret.png --user alice").await;
    assert_only_photo(3).await;
    story.done("album Trip --link Grandma=5 --user alice").await;
    story.ends(3, "grant @a-secret.png Grandma --views 1 --user alice").await;
    assert_only_photo(5).await;

    story.done("album Trip @a-secret.png --user alice").await;
    assert_eq!(left(&link.look().await.unwrap()).iter().sum::<u64>(), 10, "an image can be added again");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_share_page_sanitizes_file_names_like_the_client() {
    let Some(browser) = Browser::start().await else { return };
    let story = Story::on_nodes(1, &["alice"], "").await;
    fs::write(story.path(".bash_aliases"), "GIF89a not an image").unwrap();
    let create = "album Trip @.bash_aliases @photo.png --link Grandma --user alice";
    let url = story.client(create).await.1;
    story.done("album Trip --remove photo.png --user alice").await;
    browser.goto(url.trim()).await.unwrap();
    browser.shows("h1", "alice has sent you a picture").await;
    browser.shows("button", "Show the picture").await.click().await.unwrap();
    let download = browser.shows("a", "Save it").await.attr("download").await.unwrap();
    assert_eq!(download.as_deref(), Some("bash_aliases.gif"));

    let cases: Value = serde_json::from_str(include_str!("../crates/image/tests/file_names.json")).unwrap();
    let script = "const [cases, done] = arguments;
        import('/script.js').then(({ safeFileName }) => done(cases.map((each) =>
            safeFileName(each.name, Uint8Array.from(each.content_latin1, (letter) => letter.charCodeAt(0))))));";
    let names = browser.execute_async(script, vec![cases.clone()]).await.unwrap();
    let expected: Value = cases.as_array().unwrap().iter().map(|case| case["expected"].clone()).collect();
    assert_eq!(*names.json(), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn grandma_taps_and_sees_the_picture() {
    let Some(browser) = Browser::start().await else { return };
    let story = Story::begin(&["alice"]).await;
    fs::copy(story.path("photo.png"), story.path("holiday.png")).unwrap();
    let url = story.cluster.client(&story.words("share @holiday.png --link Grandma=2 --user alice")).await.1;
    let url = url.trim();
    browser.goto(url).await.unwrap();
    browser.shows("h1", "alice has sent you a picture").await;
    browser.shows("li", "You can look at it 2 times").await;
    browser.photograph("link-before").await;
    browser.press(Key::Enter).await;
    browser.shows("li", "You can look at it once more").await;
    browser.photograph("link-open").await;
    let drawn = browser.execute("return document.querySelector('img').naturalWidth", Vec::new()).await.unwrap();
    assert!(drawn.json().as_u64().unwrap() > 0);
    // Whoever comes back within the hour sees it again, and it is the same view.
    browser.refresh().await.unwrap();
    browser.shows("li", "You can look at it once more").await;
    assert_eq!(left(&Opened::new(&story, url).look().await.unwrap()), [1]);
    assert_eq!(browser.requests_elsewhere(url).await, [""; 0]);

    // Some mail programs write `#` as %23.
    browser.goto(&url.replace('#', "%23")).await.unwrap();
    browser.shows("li", "once more").await;
    browser.goto(&url[..url.len() - 3]).await.unwrap();
    browser.shows("main", "This link is not complete").await;
    story.cluster.done("expel alice").await;
    browser.goto(url).await.unwrap();
    browser.refresh().await.unwrap();
    browser.shows("main", "This link does not work any more").await;
}
