//! Browser tests of the share link page.

use std::fs;

use serde_json::Value;
use testkit::SharingFixture;
use testkit::share_link::{ShareLinkClient, remaining_views};
use thirtyfour::prelude::*;

use super::WebDriverBrowser;

#[tokio::test(flavor = "multi_thread")]
async fn share_link_displays_image_and_spends_one_view() {
    let _shared = testkit::HOST_LOCK.read().await;
    let browser = WebDriverBrowser::start().await;
    let fixture = SharingFixture::start(&["alice"]).await;
    fs::copy(fixture.path("photo.png"), fixture.path("holiday.png")).unwrap();
    let url =
        fixture.cluster.run_client(&fixture.expand_args("share @holiday.png --link Grandma=2 --user alice")).await.1;
    let url = url.trim();
    browser.goto(url).await.unwrap();
    browser.wait_for_text("h1", "alice sent you a photo").await;
    browser.wait_for_text("li", "You can view this photo 2 times").await;
    browser.save_screenshot("link-before").await;
    browser.press(Key::Enter).await;
    browser.wait_for_text("li", "You can view this photo once more").await;
    browser.save_screenshot("link-open").await;
    let natural_width = browser.execute("return document.querySelector('img').naturalWidth", Vec::new()).await.unwrap();
    assert!(natural_width.json().as_u64().unwrap() > 0);
    // Reloading within an hour shows the image again without spending another view.
    browser.refresh().await.unwrap();
    browser.wait_for_text("li", "You can view this photo once more").await;
    assert_eq!(remaining_views(&ShareLinkClient::new(&fixture, url).status().await.unwrap()), [1]);
    assert_eq!(browser.external_requests(url).await, [""; 0]);

    // Some email clients encode `#` as `%23`.
    browser.goto(&url.replace('#', "%23")).await.unwrap();
    browser.wait_for_text("li", "once more").await;
    browser.goto(&url[..url.len() - 3]).await.unwrap();
    browser.wait_for_text("main", "This link is incomplete").await;
    fixture.cluster.run_client_ok("expel alice").await;
    browser.goto(url).await.unwrap();
    browser.refresh().await.unwrap();
    browser.wait_for_text("main", "This link has expired or was revoked").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn share_page_sanitizes_file_names_like_client() {
    let _shared = testkit::HOST_LOCK.read().await;
    let browser = WebDriverBrowser::start().await;
    let fixture = SharingFixture::start(&["alice"]).await;
    fs::write(fixture.path(".bash_aliases"), "GIF89a not an image").unwrap();
    let create_args = "album Trip @.bash_aliases @photo.png --link Grandma --user alice";
    let url = fixture.run_client(create_args).await.1;
    fixture.run_ok("album Trip --remove photo.png --user alice").await;
    browser.goto(url.trim()).await.unwrap();
    browser.wait_for_text("h1", "alice sent you a photo").await;
    browser.wait_for_text("button", "View photo").await.click().await.unwrap();
    let download = browser.wait_for_text("a", "Save photo").await.attr("download").await.unwrap();
    assert_eq!(download.as_deref(), Some("bash_aliases.gif"));

    let cases: Value = serde_json::from_str(include_str!("../../../crates/image/tests/file_names.json")).unwrap();
    let script = "const [cases, done] = arguments;
        import('/script.js').then(({ safeFileName }) => done(cases.map((each) =>
            safeFileName(each.name, Uint8Array.from(each.content_latin1, (letter) => letter.charCodeAt(0))))));";
    let names = browser.execute_async(script, vec![cases.clone()]).await.unwrap();
    let expected: Value = cases.as_array().unwrap().iter().map(|case| case["expected"].clone()).collect();
    assert_eq!(*names.json(), expected);
}
