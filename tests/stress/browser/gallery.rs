//! Browser tests of the `client serve` gallery. It matches the CLI's behavior and is fully keyboard accessible. No
//! interaction spends a view without confirmation or loses one.

use std::fs;

use futures::join;
use serde_json::Value;
use testkit::local_pages::PageServerProcess;
use testkit::{SharingFixture, test_png, wait_for};
use thirtyfour::prelude::*;

use super::WebDriverBrowser;

/// The cases share one cluster and one browser, because starting them takes longer than most cases.
#[tokio::test(flavor = "multi_thread")]
async fn gallery_never_spends_unconfirmed_views_or_loses_views() {
    let _shared = testkit::HOST_LOCK.read().await;
    let (browser, fixture) = join!(WebDriverBrowser::start(), SharingFixture::start(&["alice", "bob", "carol"]));

    for directory in ["calls", "alice", "row", "bob", "hands", "unseen", "album"] {
        fs::create_dir(fixture.path(directory)).unwrap();
    }
    view_is_reusable_until_image_is_displayed(&fixture).await;
    owner_approves_request_and_seals_images(&browser, &fixture).await;
    offers_are_fetched_in_bulk_and_viewed_in_sequence(&browser, &fixture).await;
    notifications_are_concise_and_actionable(&browser, &fixture).await;
    spending_view_requires_separate_confirmation(&browser, &fixture).await;
    previews_do_not_spend_views(&browser, &fixture).await;
    share_link_is_managed_from_gallery(&browser, &fixture).await;
    undisplayed_image_reopens_for_free(browser, &fixture).await;
}

/// Serves a user's gallery for a subdirectory of the fixture.
async fn serve_gallery(fixture: &SharingFixture, user: &str, directory: &str) -> PageServerProcess {
    let arguments = fixture.expand_args(&format!("serve --user {user} --page-port 0 --pictures @{directory}"));
    PageServerProcess::start(fixture.cluster.client_command(&arguments)).await
}

/// Runs JavaScript on the page and returns its result.
async fn run_script(browser: &WebDriverBrowser, script: &str) -> Value {
    browser.execute(script, Vec::new()).await.unwrap().json().clone()
}

/// Presses an image's Open button and waits for the confirmation dialog.
async fn press_open(browser: &WebDriverBrowser, name: &str, prompt: &str) {
    browser.wait_for_text("#pictures", name).await;
    run_script(browser, &format!("document.querySelector('[aria-label=\"Open {name}\"]').focus()")).await;
    browser.press(Key::Enter).await;
    browser.wait_for_text("dialog", prompt).await;
}

/// Confirms the dialog with Enter, after its accidental-input guard has expired.
async fn confirm(browser: &WebDriverBrowser) {
    browser.advance_clock().await;
    browser.press(Key::Enter).await;
}

/// Returns the total number of views that Bob has spent on the images in a directory.
async fn spent_views(fixture: &SharingFixture, directory: &str) -> u64 {
    let rights = fixture.run_ok(&format!("rights @{directory} --user bob -o json")).await;
    let lines = rights.lines().filter(|line| line.starts_with('{'));
    lines.map(|line| serde_json::from_str::<Value>(line).unwrap()["right"]["spent"].as_u64().unwrap()).sum()
}

/// Until an image has been displayed or saved, it reopens without spending a view, even after `client serve` restarts.
async fn view_is_reusable_until_image_is_displayed(fixture: &SharingFixture) {
    fixture.run_ok("encrypt --input @photo.png --owner alice --to bob=2 -o @calls/beach.png").await;
    let details = fixture.run_ok("inspect @calls/beach.png -o json").await;
    let image_id = serde_json::from_str::<Value>(&details).unwrap()["image"].as_str().unwrap().to_owned();
    let gallery = serve_gallery(fixture, "bob", "calls").await;
    let open = async |gallery: &PageServerProcess| {
        let response = gallery.post(&format!("open?image={image_id}"), Vec::new()).await;
        let remaining_views = response.headers()["x-left"].to_str().unwrap().to_owned();
        assert_eq!(response.headers()["content-security-policy"], "sandbox; default-src 'none'");
        assert!(response.bytes().await.unwrap() == fixture.original, "the image should be identical to the original");
        remaining_views
    };
    let (first, second) = join!(open(&gallery), open(&gallery));
    assert_eq!([first, second, open(&gallery).await], ["1", "1", "1"]);
    drop(gallery);
    let gallery = serve_gallery(fixture, "bob", "calls").await;
    assert_eq!(open(&gallery).await, "1");
    gallery.post(&format!("seen?image={image_id}"), Vec::new()).await;
    assert_eq!(
        [open(&gallery).await, open(&gallery).await],
        ["0", "0"],
        "opening after display should spend a new view"
    );
}

async fn owner_approves_request_and_seals_images(browser: &WebDriverBrowser, fixture: &SharingFixture) {
    fixture.run_ok("encrypt --input @photo.png --owner alice --to bob=3 -o @asked.png").await;
    fixture.run_ok("view --input @asked.png --user bob -o @a.png").await;
    fixture.run_ok("request @asked.png --views 5 --user carol").await;
    let gallery = serve_gallery(fixture, "alice", "alice").await;
    browser.goto(&gallery.address).await.unwrap();
    browser.wait_for_text("#letters", "carol requested 5 views of photo.png").await;
    browser.wait_for_text("#own", "bob: 2 of 3 views left").await;
    browser.wait_for_text("#own ol", "bob, ").await;
    browser.save_screenshot("gallery-alice").await;
    browser.tab_to("Views").await;
    browser.press("3" + Key::Tab + Key::Enter).await;
    browser.wait_for_text("#news", "You gave carol 3 views of photo.png").await;
    browser.wait_for_text("#letters", "No pending requests or offers").await;
    let output = fixture.run_ok("view --input @asked.png --user carol -o @carol.png").await;
    assert!(output.contains("2 of 3 views left"), "{output}");

    select_files(browser, fixture, &["photo.png"]).await;
    browser.tab_to("Recipients").await;
    browser.press("bob" + Key::Tab + "2" + Key::Enter).await;
    browser.wait_for_text("#news", "photo.png was encrypted as locked_photo.png and offered to bob").await;
    browser.wait_for_text("#own", "bob: 2 of 2 views left").await;
    browser.save_screenshot("gallery-locked").await;
    for (name, seed) in [("one.png", 8), ("two.png", 9)] {
        fs::write(fixture.path(name), test_png(seed)).unwrap();
    }
    select_files(browser, fixture, &["one.png", "two.png"]).await;
    browser.tab_to("Recipients").await;
    browser.press("bob; carol=4" + Key::Tab + Key::Tab + Key::Enter).await;
    browser.wait_for_text("#news", "2 photos were encrypted and offered to bob and carol.").await;
    browser.wait_for_text("#own", "carol: 4 of 4 views left").await;
    let output = fixture.run_ok("view --input @alice/locked_photo.png --user bob -o @b.png").await;
    assert!(output.contains("1 of 2 views left") && fixture.read("b.png") == fixture.read("photo.png"), "{output}");
    assert_eq!(browser.external_requests(&gallery.address).await, [""; 0]);
    fixture.run_ok("decline all --yes --user bob").await;
}

/// Selects fixture files to seal. Uses the driver, because a headless browser has no keyboard-accessible file picker.
async fn select_files(browser: &WebDriverBrowser, fixture: &SharingFixture, names: &[&str]) {
    let paths: Vec<String> = names.iter().map(|name| fixture.path(name).display().to_string()).collect();
    browser.find(By::Id("files")).await.unwrap().send_keys(paths.join("\n")).await.unwrap();
}

/// Navigating to the next image asks for confirmation before spending a view. Navigating back spends none.
async fn offers_are_fetched_in_bulk_and_viewed_in_sequence(browser: &WebDriverBrowser, fixture: &SharingFixture) {
    const HEBREW_NAME: &str = "תמונה";
    for (name, seed) in [(HEBREW_NAME, 10), ("hill.png", 11), ("lake.png", 12)] {
        fs::write(fixture.path(name), test_png(seed)).unwrap();
    }
    fixture.run_ok(&format!("share @{HEBREW_NAME} @hill.png @lake.png --to bob=1 --user alice")).await;
    let gallery = serve_gallery(fixture, "bob", "row").await;
    browser.goto(&gallery.address).await.unwrap();
    browser.wait_for_text("#letters", "You have been offered 3 photos").await;
    // The view count appears to the right of the name, even for a right-to-left name.
    let script = "const p = [...document.querySelectorAll('#letters p')].find((p) => p.textContent.includes('תמונה'));
        const number = document.createRange();
        number.setStart(p.lastChild, 2);
        number.setEnd(p.lastChild, 3);
        return [p.querySelector('.name'), number].map((one) => one.getBoundingClientRect().x);";
    let x_positions: [f64; 2] = serde_json::from_value(run_script(browser, script).await).unwrap();
    assert!(x_positions[0] < x_positions[1], "{x_positions:?}");
    browser.save_screenshot("gallery-offers").await;
    run_script(browser, "document.querySelector('#letters .main').click()").await;
    browser.wait_for_text("#news", "3 photos downloaded. No views were used.").await;
    browser.wait_for_text("#letters", "No pending requests or offers").await;

    let first_name =
        run_script(browser, "return document.querySelector('[data-image]').ariaLabel.replace('Open ', '')").await;
    press_open(browser, first_name.as_str().unwrap(), "will use your last view").await;
    confirm(browser).await;
    browser.wait_for_text("dialog", "0 views left").await;
    browser.save_screenshot("gallery-open").await;
    let title = run_script(browser, "return document.querySelector('dialog h2').textContent").await;
    browser.press(Key::Right).await;
    browser.wait_for_text("dialog", "will use your last view").await;
    browser.save_screenshot("gallery-asks").await;
    browser.press(Key::Left).await;
    browser.wait_for_text("dialog h2", title.as_str().unwrap()).await;
    assert_eq!(spent_views(fixture, "row").await, 1);
    browser.press(Key::Right).await;
    confirm(browser).await;
    browser.wait_for_text("dialog", "0 views left").await;
    assert_eq!(spent_views(fixture, "row").await, 2);
}

/// A notification about many images does not cover the gallery, and its hint matches the error.
async fn notifications_are_concise_and_actionable(browser: &WebDriverBrowser, fixture: &SharingFixture) {
    let mut names = Vec::new();
    for index in 0..6 {
        names.extend([format!("trip-{index}.png"), format!("notes-of-the-trip-{index}.txt")]);
        fs::write(fixture.path(&names[names.len() - 2]), test_png(20 + index)).unwrap();
        fs::write(fixture.path(&names[names.len() - 1]), "not an image").unwrap();
    }
    fixture.run_ok("encrypt @photo.png --owner alice --to bob=1 -o @received.png").await;
    let gallery = serve_gallery(fixture, "bob", "bob").await;
    browser.goto(&gallery.address).await.unwrap();
    browser.wait_for_text("#own", "You have not encrypted any photos yet").await;
    select_files(browser, fixture, &names.iter().map(String::as_str).collect::<Vec<_>>()).await;
    run_script(browser, "document.querySelector('#lock button').click(); scrollTo(0, document.body.scrollHeight)")
        .await;
    browser
        .wait_for_text("#news", "6 photos were encrypted. notes-of-the-trip-0.txt and 5 more were not encrypted: ")
        .await;
    browser.save_screenshot("gallery-news").await;
    let script = "return document.getElementById('news').offsetHeight / innerHeight";
    let height_ratio = run_script(browser, script).await.as_f64().unwrap();
    assert!(height_ratio < 0.4, "the notification covers {height_ratio} of the window");

    browser.refresh().await.unwrap();
    browser.wait_for_text("#own", "trip-0.png").await;
    select_files(browser, fixture, &["received.png"]).await;
    run_script(browser, "document.querySelector('#lock button').click()").await;
    browser
        .wait_for_text("#news", "received.png was not encrypted: this image is already encrypted; hint: move it to")
        .await;
}

/// Double-clicking "Open" or holding Enter only opens the dialog, even if the confirm button appears under the pointer
/// or takes focus.
async fn spending_view_requires_separate_confirmation(browser: &WebDriverBrowser, fixture: &SharingFixture) {
    // The gallery detects sealed images by content, not by file name.
    let output = fixture.run_ok("encrypt --input @photo.png --owner alice --to bob=3 -o @hands/beach.jpg").await;
    assert!(output.contains("the format is PNG, but the extension is .jpg"), "{output}");
    let gallery = serve_gallery(fixture, "bob", "hands").await;
    // Discard the network log of earlier cases.
    browser.goto("about:blank").await.unwrap();
    browser.external_requests(&gallery.address).await;
    browser.goto(&gallery.address).await.unwrap();
    browser.wait_for_text("#pictures", "3 views left, from alice").await;
    browser.save_screenshot("gallery-bob").await;
    browser.tab_to("Open beach.jpg").await;
    browser.press(Key::Enter).await;
    browser.wait_for_text("dialog", "Opening beach.jpg will use 1 of your 3 views.").await;
    confirm(browser).await;
    browser.wait_for_text("dialog", "2 views left").await;
    assert_eq!(run_script(browser, "return document.querySelector('dialog img').naturalWidth").await, 96);
    browser.press(Key::Escape).await;
    browser.wait_for_text("#pictures", "2 views left").await;

    run_script(browser, "document.querySelector('[data-image]').focus()").await;
    browser.hold_enter().await;
    browser.wait_for_text("dialog", "Open this photo?").await;
    let move_button_script = "const place = document.querySelector('dialog .main').getBoundingClientRect();
        document.querySelector('dialog').close();
        const { style } = document.querySelector('[data-image]');
        [style.position, style.left, style.top] = ['fixed', `${place.x}px`, `${place.y}px`];";
    run_script(browser, move_button_script).await;
    let open_button = browser.find(By::Css("[data-image]")).await.unwrap();
    browser.action_chain().double_click_element(&open_button).perform().await.unwrap();
    browser.wait_for_text("dialog", "Open this photo?").await;
    assert_eq!(spent_views(fixture, "hands").await, 1);

    // Reloading the page, or navigating away and back, does not spend a view either.
    browser.refresh().await.unwrap();
    browser.goto("about:blank").await.unwrap();
    browser.back().await.unwrap();
    browser.wait_for_text("#pictures", "2 views left").await;
    assert_eq!(spent_views(fixture, "hands").await, 1);
    assert_eq!(browser.external_requests(&gallery.address).await, [""; 0]);
}

/// Bob sees the previews that Alice enabled, both before fetching and before opening, without spending a view.
async fn previews_do_not_spend_views(browser: &WebDriverBrowser, fixture: &SharingFixture) {
    for (name, seed) in [("harbour.png", 41), ("tower.png", 42), ("cake.png", 43)] {
        fs::write(fixture.path(name), test_png(seed)).unwrap();
    }
    fixture.run_ok("album Lisbon @harbour.png @tower.png --to bob=2 --preview=sharp --user alice").await;
    fixture.run_ok("share @cake.png --to bob=1 --preview --user alice").await;
    let gallery = serve_gallery(fixture, "bob", "album").await;
    browser.goto(&gallery.address).await.unwrap();
    browser.wait_for_text("#letters", "You have been offered 3 photos").await;
    let wait_for_previews = async |selector: &str, count: usize| {
        wait_for("the previews are rendered", async || {
            // Previews load lazily when scrolled into view.
            let script = format!(
                "document.querySelector('{selector} .frame:not(:has(canvas))')?.scrollIntoView();
                return document.querySelectorAll('{selector} .frame canvas').length"
            );
            let actual = run_script(browser, &script).await;
            (actual == count).then_some(())
        })
        .await;
    };
    wait_for_previews("#letters", 3).await;
    browser.save_screenshot("gallery-previews-offered").await;
    run_script(browser, "document.querySelector('#letters .main').click()").await;
    browser.wait_for_text("#news", "3 photos downloaded. No views were used.").await;
    browser.wait_for_text("#pictures .album", "Lisbon, from alice, 2 photos").await;
    wait_for_previews("#pictures", 3).await;
    browser.save_screenshot("gallery-previews").await;
    assert_eq!(run_script(browser, "return document.querySelectorAll('#pictures .blurred').length").await, 1);
    assert_eq!(spent_views(fixture, "album").await, 0);
}

/// From the image's card, Alice creates a share link, adds a view to it and revokes it.
async fn share_link_is_managed_from_gallery(browser: &WebDriverBrowser, fixture: &SharingFixture) {
    let gallery = serve_gallery(fixture, "alice", "alice").await;
    browser.goto(&gallery.address).await.unwrap();
    browser.wait_for_text("#own", "cake.png").await;
    run_script(browser, "document.querySelector('[aria-label=\"Create link to cake.png\"]').click()").await;
    browser.wait_for_text("#linker", "Share this photo").await;
    browser.press("Oma" + Key::Enter).await;
    browser.tab_to("Create share link").await;
    browser.save_screenshot("gallery-link").await;
    browser.press(Key::Enter).await;
    browser.wait_for_text("#linker", "Link for Oma").await;
    browser.save_screenshot("gallery-link-made").await;
    let url = run_script(browser, "return document.querySelector('#linker input').value").await;
    assert!(url.as_str().unwrap().contains("/#"), "{url}");
    browser.press(Key::Escape).await;
    browser.wait_for_text("#own", "Oma (share link): 3 of 3 views left").await;
    let click_script = "[...document.querySelectorAll('button')].find((one) => one.ariaLabel === 'LABEL').click()";
    run_script(browser, &click_script.replace("LABEL", "Give Oma one more view of cake.png")).await;
    browser.wait_for_text("#own", "Oma (share link): 4 of 4 views left").await;
    browser.save_screenshot("gallery-own").await;
    run_script(browser, &click_script.replace("LABEL", "Revoke access to cake.png for Oma")).await;
    browser.wait_for_text("#news", "Oma can no longer open cake.png.").await;
    assert!(fixture.run_ok("links --user alice").await.contains("No share links"));
}

/// An opened image is never displayed because the browser cannot render it, the page is reloaded, or the browser is
/// killed.
async fn undisplayed_image_reopens_for_free(browser: WebDriverBrowser, fixture: &SharingFixture) {
    const UNSEEN_NOTICE: &str = "This photo was not displayed last time. Reopening will not use a view.";
    fs::write(fixture.path("phone.heic"), b"\0\0\0\x18ftypheic\0\0\0\0mif1heic").unwrap();
    fixture.run_ok("encrypt --input @phone.heic --owner alice --to bob=1 -o @unseen/phone.png").await;
    let gallery = serve_gallery(fixture, "bob", "unseen").await;
    browser.goto(&gallery.address).await.unwrap();
    press_open(&browser, "phone.png", "will use your last view").await;
    confirm(&browser).await;
    browser.wait_for_text("dialog", "Your browser cannot display this format. Save the photo").await;
    browser.press(Key::Escape).await;
    browser.wait_for_text("#pictures", UNSEEN_NOTICE).await;
    fs::remove_file(fixture.path("unseen/phone.png")).unwrap();

    fixture.run_ok("encrypt --input @photo.png --owner alice --to bob=1 -o @unseen/beach.png").await;
    browser.refresh().await.unwrap();
    open_and_drop_response(&browser, "Opening beach.png will use your last view.").await;
    browser.refresh().await.unwrap();
    browser.wait_for_text("#pictures", UNSEEN_NOTICE).await;
    open_and_drop_response(&browser, "Reopening it will not use a view.").await;
    browser.kill().await;

    let browser = WebDriverBrowser::start().await;
    browser.goto(&gallery.address).await.unwrap();
    browser.wait_for_text("#pictures", UNSEEN_NOTICE).await;
    press_open(&browser, "beach.png", "Reopening it will not use a view.").await;
    confirm(&browser).await;
    browser.wait_for_text("dialog h2", "photo.png").await;
    browser.wait_for_text("#pictures", "Request views").await;
    assert_eq!(spent_views(fixture, "unseen").await, 1);
}

/// Opens the image, but drops the server's response before the page can process it.
async fn open_and_drop_response(browser: &WebDriverBrowser, prompt: &str) {
    let drop_response_script = "const ask = window.fetch;
        window.fetch = async (address, options) => {
          const answer = await ask(address, options);
          if (!address.includes('/open?')) return answer;
          window.isWithheld = true;
          return new Promise(() => {});
        };";
    press_open(browser, "beach.png", prompt).await;
    run_script(browser, drop_response_script).await;
    confirm(browser).await;
    browser.wait_for_text("dialog", "Opening…").await;
    wait_for("the server has responded", async || {
        (run_script(browser, "return window.isWithheld === true").await == true).then_some(())
    })
    .await;
}
