//! Browser tests of the share link page.

use std::fs;

use serde_json::Value;
use testkit::Story;
use testkit::share_link::{Opened, left};
use thirtyfour::prelude::*;

use super::Browser;

#[tokio::test(flavor = "multi_thread")]
async fn grandma_taps_and_sees_the_picture() {
    let _shared = testkit::MACHINE.read().await;
    let browser = Browser::start().await;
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
    // Reloading within an hour shows the image again without spending another view.
    browser.refresh().await.unwrap();
    browser.shows("li", "You can look at it once more").await;
    assert_eq!(left(&Opened::new(&story, url).look().await.unwrap()), [1]);
    assert_eq!(browser.requests_elsewhere(url).await, [""; 0]);

    // Some email clients encode `#` as `%23`.
    browser.goto(&url.replace('#', "%23")).await.unwrap();
    browser.shows("li", "once more").await;
    browser.goto(&url[..url.len() - 3]).await.unwrap();
    browser.shows("main", "This link is not complete").await;
    story.cluster.done("expel alice").await;
    browser.goto(url).await.unwrap();
    browser.refresh().await.unwrap();
    browser.shows("main", "This link does not work any more").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_share_page_sanitizes_file_names_like_the_client() {
    let _shared = testkit::MACHINE.read().await;
    let browser = Browser::start().await;
    let story = Story::begin(&["alice"]).await;
    fs::write(story.path(".bash_aliases"), "GIF89a not an image").unwrap();
    let create = "album Trip @.bash_aliases @photo.png --link Grandma --user alice";
    let url = story.client(create).await.1;
    story.done("album Trip --remove photo.png --user alice").await;
    browser.goto(url.trim()).await.unwrap();
    browser.shows("h1", "alice has sent you a picture").await;
    browser.shows("button", "Show the picture").await.click().await.unwrap();
    let download = browser.shows("a", "Save it").await.attr("download").await.unwrap();
    assert_eq!(download.as_deref(), Some("bash_aliases.gif"));

    let cases: Value = serde_json::from_str(include_str!("../../../crates/image/tests/file_names.json")).unwrap();
    let script = "const [cases, done] = arguments;
        import('/script.js').then(({ safeFileName }) => done(cases.map((each) =>
            safeFileName(each.name, Uint8Array.from(each.content_latin1, (letter) => letter.charCodeAt(0))))));";
    let names = browser.execute_async(script, vec![cases.clone()]).await.unwrap();
    let expected: Value = cases.as_array().unwrap().iter().map(|case| case["expected"].clone()).collect();
    assert_eq!(*names.json(), expected);
}
