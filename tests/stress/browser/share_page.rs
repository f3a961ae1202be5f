//! Browser tests of the share link page.

use std::fs;

use image_cloud_image::ImageSizeLimits;
use image_cloud_protocol::user::UnixMillis;
use image_cloud_sharing::{ShareLinkImageCopy, ShareLinkOptions, UserSession};
use serde_json::{Value, json};
use testkit::p2p::open_session;
use testkit::share_link::{ShareLinkClient, remaining_views};
use testkit::{SharingFixture, test_png, wait_for};
use thirtyfour::prelude::*;

use super::WebDriverBrowser;

/// Returns `IMG_1.png` to `IMG_count.png`, in reverse order.
fn numbered_images(count: u64) -> Vec<(String, Vec<u8>)> {
    (1..=count).rev().map(|number| (format!("IMG_{number}.png"), test_png(number as _))).collect()
}

/// Publishes an album without previews, and returns its URL.
async fn publish_album(owner: &UserSession, views: Option<u64>, images: Vec<(String, Vec<u8>)>) -> String {
    let options = ShareLinkOptions::new("Grandma", views, UnixMillis(owner.about.now.0 + 3_600_000));
    let (mut editor, limits) = (owner.new_share_link(&options).await.unwrap(), ImageSizeLimits::default());
    editor.set_title(Some("<Seaside>"));
    for (name, file) in images {
        let copy = ShareLinkImageCopy::from_original(&name, file.into(), true, &limits).unwrap();
        editor.add(&copy, &limits).await.unwrap();
    }
    editor.commit().await.unwrap().link.url
}

async fn spent_views(owner: &UserSession) -> u64 {
    let links = owner.share_links().await.unwrap();
    links.iter().flat_map(|link| link.rights.values()).map(|right| right.spent).sum()
}

/// Waits until a JavaScript expression is true.
async fn wait_until(browser: &WebDriverBrowser, condition: &str) {
    let script = format!("return Boolean({condition})");
    wait_for(condition, async || (*browser.execute(&script, Vec::new()).await.unwrap().json() == true).then_some(()))
        .await;
}

async fn wait_for_photo(browser: &WebDriverBrowser, number: u64) {
    wait_until(browser, &format!("document.querySelector('.viewer-image')?.alt === 'IMG_{number}.png'")).await;
}

async fn click_in_viewer(browser: &WebDriverBrowser, label: &str) {
    let button = browser.wait_for_text(".viewer button", label).await;
    browser.advance_clock().await;
    button.click().await.unwrap();
}

async fn swipe_left(browser: &WebDriverBrowser) {
    let at = |x: u32| json!([{"x": x, "y": 150}]);
    for (kind, points) in
        [("touchStart", at(300)), ("touchMove", at(200)), ("touchMove", at(80)), ("touchEnd", json!([]))]
    {
        browser.cdp().send_raw("Input.dispatchTouchEvent", json!({"type": kind, "touchPoints": points})).await.unwrap();
    }
}

/// Runs a script before each page that the browser loads.
async fn inject(browser: &WebDriverBrowser, source: &str) {
    browser.cdp().send_raw("Page.addScriptToEvaluateOnNewDocument", json!({"source": source})).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn swiping_through_ten_images_and_reloading_spends_ten_views() {
    let _shared = testkit::HOST_LOCK.read().await;
    let browser = WebDriverBrowser::start().await;
    let fixture = SharingFixture::start(&["alice"]).await;
    let alice = open_session(&fixture, "alice").await;
    let url = publish_album(&alice, Some(1), numbered_images(12)).await;
    browser.goto(&url).await.unwrap();
    browser.wait_for_text("h1", "<Seaside>").await;
    browser.tab_to("IMG_1.png").await;
    wait_until(&browser, "!document.querySelector('canvas')").await;
    browser.press(Key::Enter).await;
    browser.wait_for_text(".viewer", "Each photo you open uses one view").await;
    assert_eq!(spent_views(&alice).await, 0);
    click_in_viewer(&browser, "View photos").await;
    wait_for_photo(&browser, 1).await;
    for number in 2..=10 {
        swipe_left(&browser).await;
        wait_for_photo(&browser, number).await;
    }

    browser.refresh().await.unwrap();
    wait_for_photo(&browser, 10).await;
    browser.press(Key::Left).await;
    wait_for_photo(&browser, 9).await;
    browser.back().await.unwrap();
    wait_until(&browser, "!document.querySelector('.viewer').open").await;
    wait_until(&browser, "document.activeElement.ariaLabel === 'IMG_9.png, Viewed'").await;
    browser.press(Key::Enter).await;
    wait_for_photo(&browser, 9).await;
    browser.press(Key::Escape).await;
    wait_until(&browser, "!document.querySelector('.viewer').open && !history.state").await;
    assert_eq!(spent_views(&alice).await, 10);
    assert!(browser.fits_viewport_width().await);
    assert_eq!(browser.external_requests(&url).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn thumbnails_load_near_the_viewport_and_spend_no_view() {
    let _shared = testkit::HOST_LOCK.read().await;
    let browser = WebDriverBrowser::start().await;
    let fixture = SharingFixture::start(&["alice"]).await;
    let alice = open_session(&fixture, "alice").await;
    browser.goto(&publish_album(&alice, None, numbered_images(45)).await).await.unwrap();
    let thumbnail = |position: &str| format!("document.querySelector('li:{position}-child canvas')?.width");
    let (first, last) = (thumbnail("first"), thumbnail("last"));
    wait_until(&browser, &format!("{first} && !{last}")).await;
    browser.save_screenshot("link-album").await;
    browser.execute("scrollTo(0, document.body.scrollHeight)", Vec::new()).await.unwrap();
    wait_until(&browser, &format!("{last} && !{first}")).await;
    assert_eq!(spent_views(&alice).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn full_storage_and_lost_responses_cost_no_extra_view() {
    // Every other response is lost, after the node has processed the request.
    const LOSE_RESPONSES: &str = "const send = fetch, seen = new Set();
        fetch = async (url, init) => {
            const response = await send(url, init);
            if (seen.delete(url)) return response;
            seen.add(url);
            throw new TypeError('connection lost');
        };";
    const FULL_STORAGE: &str = "IDBObjectStore.prototype.put = function () { this.transaction.abort(); };";
    const NO_STORAGE: &str = "Object.defineProperty(window, 'indexedDB', { get() { throw new Error('disabled'); } });";
    let _shared = testkit::HOST_LOCK.read().await;
    let browser = WebDriverBrowser::start().await;
    let fixture = SharingFixture::start(&["alice"]).await;
    let alice = open_session(&fixture, "alice").await;
    let url = publish_album(&alice, Some(3), numbered_images(2)).await;
    inject(&browser, LOSE_RESPONSES).await;
    inject(&browser, FULL_STORAGE).await;
    browser.goto(&url).await.unwrap();
    browser.wait_for_text(".tile", "IMG_1").await.click().await.unwrap();
    click_in_viewer(&browser, "View photos").await;
    wait_for_photo(&browser, 1).await;
    inject(&browser, NO_STORAGE).await;
    browser.refresh().await.unwrap();
    wait_for_photo(&browser, 1).await;
    assert_eq!(spent_views(&alice).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn view_spent_by_late_copy_of_denied_request_can_be_opened() {
    // The page gets a denial, while a copy of its request spends the only view.
    const DENY_VIEWS: &str = "const send = fetch;
        fetch = async (url, init) => {
            const response = await send(url, init);
            return url.endsWith('view') ? Response.json({ code: 'denied' }, { status: 403 }) : response;
        };";
    let _shared = testkit::HOST_LOCK.read().await;
    let browser = WebDriverBrowser::start().await;
    let fixture = SharingFixture::start(&["alice"]).await;
    let alice = open_session(&fixture, "alice").await;
    browser.goto(&publish_album(&alice, Some(1), numbered_images(1)).await).await.unwrap();
    browser.execute(DENY_VIEWS, Vec::new()).await.unwrap();
    browser.wait_for_text("button", "View photo").await.click().await.unwrap();
    browser.wait_for_text("li", "You have no views left").await;
    browser.refresh().await.unwrap();
    browser.wait_for_text("button", "Try again").await.click().await.unwrap();
    browser.wait_for_text("li", "This was your last view").await;

    browser.goto("about:blank").await.unwrap();
    browser.goto(&publish_album(&alice, Some(1), numbered_images(2)).await).await.unwrap();
    browser.execute(DENY_VIEWS, Vec::new()).await.unwrap();
    browser.wait_for_text(".tile", "IMG_1").await.click().await.unwrap();
    click_in_viewer(&browser, "View photos").await;
    browser.wait_for_text(".viewer", "You have no views left").await;
    browser.refresh().await.unwrap();
    click_in_viewer(&browser, "Try again").await;
    wait_for_photo(&browser, 1).await;
    assert_eq!(spent_views(&alice).await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn page_warns_before_spending_a_view_on_an_unsupported_format() {
    let _shared = testkit::HOST_LOCK.read().await;
    let browser = WebDriverBrowser::start().await;
    let fixture = SharingFixture::start(&["alice"]).await;
    let alice = open_session(&fixture, "alice").await;
    let scan = ("IMG_2.tif".to_owned(), b"II*\0 a scan".to_vec());
    browser.goto(&publish_album(&alice, Some(1), vec![scan.clone()]).await).await.unwrap();
    browser.wait_for_text("li", "cannot display this photo’s format").await;

    browser.goto(&publish_album(&alice, Some(1), [numbered_images(1), vec![scan]].concat()).await).await.unwrap();
    browser.wait_for_text(".tile", "IMG_1").await.click().await.unwrap();
    click_in_viewer(&browser, "View photos").await;
    wait_for_photo(&browser, 1).await;
    browser.press(Key::Right).await;
    browser.wait_for_text(".viewer", "cannot display this photo’s format").await;
    assert_eq!(spent_views(&alice).await, 1);
    click_in_viewer(&browser, "Use a view to save it").await;
    browser.wait_for_text(".viewer a", "Save photo").await;
    assert_eq!(spent_views(&alice).await, 2);
}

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
    // A link may end with punctuation, and a proxy may serve it under a path, with or without a trailing slash.
    for variant in [format!("{url})."), url.replace('#', "photos/#"), url.replace('#', "photos#")] {
        browser.goto("about:blank").await.unwrap();
        browser.goto(&variant).await.unwrap();
        browser.wait_for_text("li", "once more").await;
    }
    browser.goto("about:blank").await.unwrap();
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
    browser.wait_for_text("body", "alice sent you a photo").await;
    browser.wait_for_text("button", "View photo").await.click().await.unwrap();
    let download = browser.wait_for_text("a", "Save photo").await.attr("download").await.unwrap();
    assert_eq!(download.as_deref(), Some("bash_aliases.gif"));

    let cases: Value = serde_json::from_str(include_str!("../../../crates/image/tests/file_names.json")).unwrap();
    let script = "const [source, cases, done] = arguments;
        import(`data:text/javascript,${encodeURIComponent(source)}`).then(({ safeFileName }) => done(cases.map((each) =>
            safeFileName(each.name, Uint8Array.from(each.content_latin1, (letter) => letter.charCodeAt(0))))));";
    let source = include_str!("../../../crates/node/src/http/share_page/formats.js");
    browser.goto("about:blank").await.unwrap();
    let names = browser.execute_async(script, vec![source.into(), cases.clone()]).await.unwrap();
    let expected: Value = cases.as_array().unwrap().iter().map(|case| case["expected"].clone()).collect();
    assert_eq!(*names.json(), expected);
}
