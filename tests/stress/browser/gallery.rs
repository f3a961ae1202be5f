//! Browser tests of the `client serve` gallery. It matches the CLI's behavior and is fully keyboard accessible. No
//! interaction spends a view without confirmation or loses one.

use std::fs;

use futures::join;
use serde_json::{Value, json};
use testkit::local_pages::PageServerProcess;
use testkit::share_link::ShareLinkClient;
use testkit::{SharingFixture, test_png, wait_for};
use thirtyfour::prelude::*;

use super::WebDriverBrowser;

/// The cases share one cluster and one browser, because starting them takes longer than most cases.
#[tokio::test(flavor = "multi_thread")]
async fn gallery_never_spends_unconfirmed_views_or_loses_views() {
    let _shared = testkit::HOST_LOCK.read().await;
    let (browser, fixture) = join!(WebDriverBrowser::start(), SharingFixture::start(&["alice", "bob", "carol"]));

    for directory in ["calls", "alice", "row", "bob", "hands", "unseen", "album", "many"] {
        fs::create_dir(fixture.path(directory)).unwrap();
    }
    view_is_reusable_until_image_is_displayed(&fixture).await;
    owner_approves_request_and_seals_images(&browser, &fixture).await;
    offers_are_fetched_in_bulk_and_viewed_in_sequence(&browser, &fixture).await;
    notifications_are_concise_and_actionable(&browser, &fixture).await;
    spending_view_requires_separate_confirmation(&browser, &fixture).await;
    previews_do_not_spend_views(&browser, &fixture).await;
    share_link_is_managed_from_gallery(&browser, &fixture).await;
    album_link_is_labeled_with_its_scope(&browser, &fixture).await;
    only_visible_thumbnails_are_loaded(&browser, &fixture).await;
    location_is_sent_only_with_the_checkbox(&browser, &fixture).await;
    undisplayed_image_reopens_for_free(browser, &fixture).await;
}

/// Serves a user's gallery for a subdirectory of the fixture.
pub(super) async fn serve_gallery(fixture: &SharingFixture, user: &str, directory: &str) -> PageServerProcess {
    let arguments = fixture.expand_args(&format!("serve --user {user} --page-port 0 --pictures @{directory}"));
    PageServerProcess::start(fixture.cluster.client_command(&arguments)).await
}

/// Runs JavaScript on the page and returns its result.
pub(super) async fn run_script(browser: &WebDriverBrowser, script: &str) -> Value {
    browser.execute(script, Vec::new()).await.unwrap().json().clone()
}

/// Waits until a JavaScript expression is true.
pub(super) async fn wait_until(browser: &WebDriverBrowser, expression: &str) {
    let script = format!("return Boolean({expression})");
    wait_for(expression, async || (run_script(browser, &script).await == true).then_some(())).await;
}

/// Waits for an element, focuses it and presses Enter.
async fn activate(browser: &WebDriverBrowser, selector: &str) {
    wait_until(browser, &format!("document.querySelector(`{selector}`)")).await;
    run_script(browser, &format!("document.querySelector(`{selector}`).focus()")).await;
    browser.press(Key::Enter).await;
}

/// Opens the viewer at a received image, and waits for the prompt.
async fn press_open(browser: &WebDriverBrowser, name: &str, prompt: &str) {
    activate(browser, &format!("#received [aria-label^='Open {name}']")).await;
    browser.wait_for_text(".viewer-message", prompt).await;
}

/// Opens the viewer at one of the user's own images, with the details panel.
async fn open_details(browser: &WebDriverBrowser, name: &str) {
    activate(browser, &format!("#owned [aria-label='Open {name}']")).await;
    wait_until(browser, "document.querySelector('.viewer-image')").await;
    if run_script(browser, "return document.getElementById('details') === null").await == true {
        browser.tab_to("Details").await;
        browser.press(Key::Enter).await;
    }
    browser.wait_for_text("#details h2", name).await;
}

async fn close_viewer(browser: &WebDriverBrowser) {
    browser.press(Key::Escape).await;
    wait_until(browser, "!document.querySelector('.viewer-open')").await;
}

/// Swipes horizontally with a finger, below the viewer's message.
async fn swipe(browser: &WebDriverBrowser, from_x: u32, to_x: u32) {
    let touch = |x: u32| json!([{"x": x, "y": 530}]);
    let path = [("touchStart", touch(from_x)), ("touchMove", touch(to_x)), ("touchEnd", json!([]))];
    for (kind, points) in path {
        let event = json!({"type": kind, "touchPoints": points});
        browser.cdp().send_raw("Input.dispatchTouchEvent", event).await.unwrap();
    }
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
    fs::write(fixture.path("pier.png"), test_png(6)).unwrap();
    fixture.run_ok("encrypt --input @pier.png --owner alice --to bob=3 -o @asked.png").await;
    fixture.run_ok("view --input @asked.png --user bob -o @a.png").await;
    fixture.run_ok("request @asked.png --views 5 --user carol").await;
    let gallery = serve_gallery(fixture, "alice", "alice").await;
    browser.goto(&gallery.address).await.unwrap();
    browser.wait_for_text("#inbox", "carol requested 5 views of pier.png").await;
    browser.tab_to("Views").await;
    browser.press("3" + Key::Tab + Key::Enter).await;
    browser.wait_for_text("#notice", "You gave carol 3 views of pier.png").await;
    wait_until(browser, "document.getElementById('inbox').hidden").await;
    open_details(browser, "pier.png").await;
    browser.wait_for_text("#details", "bob: 2 of 3 views left").await;
    browser.wait_for_text("#details ol", "bob, ").await;
    browser.save_screenshot("gallery-alice").await;
    close_viewer(browser).await;
    let output = fixture.run_ok("view --input @asked.png --user carol -o @carol.png").await;
    assert!(output.contains("2 of 3 views left"), "{output}");

    for (name, seed) in [("dune.png", 7), ("one.png", 8), ("two.png", 9)] {
        fs::write(fixture.path(name), test_png(seed)).unwrap();
    }
    select_files(browser, fixture, &["dune.png"]).await;
    browser.press("bob" + Key::Tab + "2" + Key::Enter).await;
    browser.wait_for_text("#notice", "dune.png was added and offered to bob").await;
    browser.save_screenshot("gallery-encrypted").await;
    select_files(browser, fixture, &["one.png", "two.png"]).await;
    browser.press("bob; carol=4" + Key::Enter).await;
    browser.wait_for_text("#notice", "2 photos were added and offered to bob and carol.").await;
    open_details(browser, "two.png").await;
    browser.wait_for_text("#details", "carol: 4 of 4 views left").await;
    let output = fixture.run_ok("view --input @alice/locked_dune.png --user bob -o @b.png").await;
    assert!(output.contains("1 of 2 views left") && fixture.read("b.png") == fixture.read("dune.png"), "{output}");
    assert_eq!(browser.external_requests(&gallery.address).await, [""; 0]);
    fixture.run_ok("decline all --yes --user bob").await;
}

/// Selects fixture files to seal. Uses the driver, because a headless browser has no keyboard-accessible file picker.
pub(super) async fn select_files(browser: &WebDriverBrowser, fixture: &SharingFixture, names: &[&str]) {
    let paths: Vec<String> = names.iter().map(|name| fixture.path(name).display().to_string()).collect();
    browser.find(By::Id("files")).await.unwrap().send_keys(paths.join("\n")).await.unwrap();
    browser.wait_for_text("#upload-dialog", "Recipients").await;
}

/// Moving to the next image asks before spending a view, until the user opts out. Moving back spends none.
async fn offers_are_fetched_in_bulk_and_viewed_in_sequence(browser: &WebDriverBrowser, fixture: &SharingFixture) {
    const HEBREW_NAME: &str = "תמונה";
    for (name, seed) in [(HEBREW_NAME, 10), ("hill.png", 11), ("lake.png", 12), ("moor.png", 13)] {
        fs::write(fixture.path(name), test_png(seed)).unwrap();
    }
    fixture.run_ok(&format!("share @{HEBREW_NAME} @hill.png @lake.png @moor.png --to bob=1 --user alice")).await;
    let gallery = serve_gallery(fixture, "bob", "row").await;
    browser.goto(&gallery.address).await.unwrap();
    browser.wait_for_text("#inbox", "You have been offered 4 photos").await;
    activate(browser, "#inbox summary").await;
    browser.wait_for_text("#inbox", HEBREW_NAME).await;
    // The view count appears to the right of the name, even for a right-to-left name.
    let script = "const p = [...document.querySelectorAll('#inbox p')].find((p) => p.textContent.includes('תמונה'));
        const number = document.createRange();
        number.setStart(p.lastChild, 2);
        number.setEnd(p.lastChild, 3);
        return [p.querySelector('.name'), number].map((one) => one.getBoundingClientRect().x);";
    let x_positions: [f64; 2] = serde_json::from_value(run_script(browser, script).await).unwrap();
    assert!(x_positions[0] < x_positions[1], "{x_positions:?}");
    browser.save_screenshot("gallery-offers").await;
    run_script(browser, "document.querySelector('#inbox .main').click()").await;
    browser.wait_for_text("#notice", "4 photos downloaded. No views were used.").await;
    wait_until(browser, "document.getElementById('inbox').hidden").await;

    press_open(browser, "hill.png", "will use your last view").await;
    confirm(browser).await;
    browser.wait_for_text(".viewer-caption", "0 views left").await;
    browser.save_screenshot("gallery-open").await;
    swipe(browser, 280, 80).await;
    browser.wait_for_text(".viewer-message", "Opening lake.png will use your last view").await;
    browser.save_screenshot("gallery-asks").await;
    browser.press(Key::Left).await;
    wait_until(browser, "document.querySelector('.viewer-image[alt^=hill]')").await;
    assert_eq!(spent_views(fixture, "row").await, 1);

    browser.press(Key::Right).await;
    browser.advance_clock().await;
    browser.tab_to("Also open each photo").await;
    browser.press(Key::Space).await;
    activate(browser, ".viewer-message .main").await;
    wait_until(browser, "document.querySelector('.viewer-image[alt^=lake]')").await;
    browser.press(Key::Right).await;
    wait_until(browser, "document.querySelector('.viewer-image[alt^=moor]')").await;
    // Closing the viewer ends the consent.
    close_viewer(browser).await;
    press_open(browser, HEBREW_NAME, "will use your last view").await;
    assert_eq!(spent_views(fixture, "row").await, 3);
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
    browser.wait_for_text("#empty", "No photos yet").await;
    let headings = "return [...document.querySelectorAll('h2')].filter((h2) => h2.offsetHeight).length";
    assert_eq!(run_script(browser, headings).await, 1, "empty sections should be hidden");
    select_files(browser, fixture, &names.iter().map(String::as_str).collect::<Vec<_>>()).await;
    browser.press(Key::Enter).await;
    browser.wait_for_text("#upload-dialog", "notes-of-the-trip-0.txt and 5 more were not added: ").await;
    browser.wait_for_text("#upload-dialog", "6 photos were added.").await;
    browser.save_screenshot("gallery-failures").await;
    let script = "return document.querySelector('#upload-dialog .status').offsetHeight / innerHeight";
    let height_ratio = run_script(browser, script).await.as_f64().unwrap();
    assert!(height_ratio < 0.4, "the notification covers {height_ratio} of the window");

    browser.refresh().await.unwrap();
    browser.wait_for_text("#owned", "Your photos").await;
    select_files(browser, fixture, &["received.png"]).await;
    browser.press(Key::Enter).await;
    browser.wait_for_text("#upload-dialog", "received.png was not added: this image is already encrypted").await;
    browser.wait_for_text("#upload-dialog .hint", "move it to").await;
}

async fn location_is_sent_only_with_the_checkbox(browser: &WebDriverBrowser, fixture: &SharingFixture) {
    fs::create_dir(fixture.path("places")).unwrap();
    let gallery = serve_gallery(fixture, "bob", "places").await;
    for (seed, name, keeps_location) in [(70, "home", false), (71, "park", true)] {
        let original = [&test_png(seed)[..], b"<rdf:RDF><photoshop:City>Oslo</photoshop:City></rdf:RDF>"].concat();
        let file = format!("{name}.png");
        fs::write(fixture.path(&file), &original).unwrap();
        browser.goto("about:blank").await.unwrap();
        browser.goto(&gallery.address).await.unwrap();
        wait_until(browser, "document.readyState === 'complete'").await;
        select_files(browser, fixture, &[&file]).await;
        browser.find(By::Css("#upload-dialog input")).await.unwrap().send_keys("alice").await.unwrap();
        if keeps_location {
            browser.find(By::Css("#upload-dialog .check")).await.unwrap().click().await.unwrap();
        }
        activate(browser, "#upload-dialog .main").await;
        browser.wait_for_text("#notice", "offered to alice").await;
        let notice = run_script(browser, "return document.getElementById('notice').textContent").await.to_string();
        assert_eq!(notice.contains("The location was removed from 1 photo."), !keeps_location, "{notice}");
        fixture.run_ok(&format!("view @places/locked_{file} -o @seen-{file} --user alice")).await;
        assert_eq!(fs::read(fixture.path(&format!("seen-{file}"))).unwrap() == original, keeps_location);
    }
}

/// Double-clicking a tile or holding Enter only opens the prompt, even if the confirm button appears under the pointer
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
    browser.wait_for_text("#received", "3 views left").await;
    browser.save_screenshot("gallery-bob").await;
    browser.tab_to("Open beach.jpg").await;
    browser.press(Key::Enter).await;
    browser.wait_for_text(".viewer", "Opening beach.jpg will use 1 of your 3 views.").await;
    confirm(browser).await;
    browser.wait_for_text(".viewer", "2 views left").await;
    assert_eq!(run_script(browser, "return document.querySelector('.viewer-image').naturalWidth").await, 96);
    close_viewer(browser).await;
    browser.wait_for_text("#received", "2 views left").await;

    run_script(browser, "document.querySelector('.tile').focus()").await;
    browser.hold_enter().await;
    browser.wait_for_text(".viewer", "Open this photo?").await;
    // Closing the viewer replaces the tile's element, so a style sheet positions it under the confirm button.
    // The viewer ignores clicks for `CLICK_GUARD_MS`. Stop the clock, so that this time cannot pass on a busy machine.
    let move_tile_script = "const place = document.querySelector('.viewer-message .main').getBoundingClientRect();
        const sheet = new CSSStyleSheet();
        sheet.insertRule(`#received .tile { position: fixed; left: ${place.x}px; top: ${place.y}px; width: 40px; }`);
        document.adoptedStyleSheets = [sheet];
        addEventListener('click', (event) => { window.lastClicked = event.target.textContent; }, true);
        performance.now = () => 0;";
    run_script(browser, move_tile_script).await;
    close_viewer(browser).await;
    let tile = browser.find(By::Css(".tile")).await.unwrap();
    browser.action_chain().double_click_element(&tile).perform().await.unwrap();
    assert_eq!(run_script(browser, "return window.lastClicked").await, "Open photo");
    browser.wait_for_text(".viewer", "Open this photo?").await;
    assert_eq!(spent_views(fixture, "hands").await, 1);

    // Reloading the page, or navigating away and back, does not spend a view either.
    browser.refresh().await.unwrap();
    browser.goto("about:blank").await.unwrap();
    browser.back().await.unwrap();
    browser.wait_for_text("#received", "2 views left").await;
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
    browser.wait_for_text("#inbox", "You have been offered 3 photos").await;
    let wait_for_previews = async |selector: &str, count: usize| {
        wait_for("the previews are rendered", async || {
            // Previews load lazily when scrolled into view.
            let script = format!(
                "document.querySelector('{selector} .thumbnail:not(:has(canvas))')?.scrollIntoView();
                return document.querySelectorAll('{selector} .thumbnail canvas').length"
            );
            let actual = run_script(browser, &script).await;
            (actual == count).then_some(())
        })
        .await;
    };
    activate(browser, "#inbox summary").await;
    wait_for_previews("#inbox", 3).await;
    browser.save_screenshot("gallery-previews-offered").await;
    run_script(browser, "document.querySelector('#inbox .main').click()").await;
    browser.wait_for_text("#notice", "3 photos downloaded. No views were used.").await;
    browser.wait_for_text("#received h3", "Lisbon 2 photos from alice").await;
    wait_for_previews("#received", 3).await;
    browser.save_screenshot("gallery-previews").await;
    assert_eq!(run_script(browser, "return document.querySelectorAll('#received .blurred').length").await, 1);
    assert_eq!(spent_views(fixture, "album").await, 0);
}

/// From the image's details, Alice creates a share link, adds a view to it and revokes it.
async fn share_link_is_managed_from_gallery(browser: &WebDriverBrowser, fixture: &SharingFixture) {
    let gallery = serve_gallery(fixture, "alice", "alice").await;
    browser.goto(&gallery.address).await.unwrap();
    open_details(browser, "cake.png").await;
    browser.tab_to("Create link").await;
    browser.press(Key::Enter).await;
    browser.wait_for_text("#link-dialog", "Link to cake.png").await;
    browser.save_screenshot("gallery-link").await;
    browser.press("Oma" + Key::Enter).await;
    browser.wait_for_text("#link-dialog", "Link for Oma").await;
    let text = browser.wait_for_text("#link-dialog", "Warning: this link works only on").await.text().await.unwrap();
    assert!(!text.contains("null") && !text.contains("undefined"), "{text}");
    browser.save_screenshot("gallery-link-made").await;
    let url = run_script(browser, "return document.querySelector('#link-dialog input').value").await;
    assert!(url.as_str().unwrap().contains("/#"), "{url}");
    browser.press(Key::Escape).await;
    browser.wait_for_text("#details", "Oma (link): 3 of 3 views left").await;
    browser.wait_for_text("#details", "The link opens 1 photo.").await;
    activate(browser, "[aria-label='Give Oma one more view of cake.png']").await;
    browser.wait_for_text("#details", "Oma (link): 4 of 4 views left").await;
    browser.save_screenshot("gallery-details").await;
    activate(browser, "[aria-label='End access to cake.png for Oma']").await;
    activate(browser, "#confirm-dialog .main").await;
    browser.wait_for_text("#details", "Oma can no longer open cake.png.").await;
    let link = ShareLinkClient::new(fixture, url.as_str().unwrap());
    assert_eq!(link.status().await.unwrap().left.values().sum::<u64>(), 0);
}

/// An album's link is listed under each of its images, so the page says that the URL opens the whole album.
async fn album_link_is_labeled_with_its_scope(browser: &WebDriverBrowser, fixture: &SharingFixture) {
    fixture.run_ok("album Lisbon --link Opa --user alice").await;
    let gallery = serve_gallery(fixture, "alice", "alice").await;
    browser.goto(&gallery.address).await.unwrap();
    open_details(browser, "tower.png").await;
    browser.wait_for_text("#details", "The link opens 2 photos in the album Lisbon.").await;
    let text = browser.wait_for_text("#details", "Copy album link").await.text().await.unwrap();
    assert!(!text.contains("Copy link"), "{text}");
}

/// Of 1,000 images, only those near the viewport are requested and decoded. The list is replaced in the page, since
/// encrypting that many images takes minutes.
async fn only_visible_thumbnails_are_loaded(browser: &WebDriverBrowser, fixture: &SharingFixture) {
    const MULTIPLY_SCRIPT: &str = "const realFetch = window.fetch;
        window.previewRequests = 0;
        window.fetch = async (url, options) => {
          if (url.includes('/preview?')) window.previewRequests += 1;
          const response = await realFetch(url.replace(/-copy\\d+/, ''), options);
          if (!url.includes('/pictures')) return response;
          const [photo] = await response.json();
          const copy = (_, index) => ({ ...photo, image: `${photo.image}-copy${index}`, name: `${index}.png` });
          return new Response(JSON.stringify(Array.from({ length: 1000 }, copy)));
        };
        document.dispatchEvent(new Event('visibilitychange'));";
    fs::copy(fixture.path("album/locked_cake.png"), fixture.path("many/cake.png")).unwrap();
    let gallery = serve_gallery(fixture, "bob", "many").await;
    browser.goto(&gallery.address).await.unwrap();
    wait_until(browser, "document.querySelector('#received canvas')").await;
    run_script(browser, MULTIPLY_SCRIPT).await;
    wait_until(browser, "document.querySelector('#received .tile:nth-child(2) canvas')").await;
    wait_until(browser, "document.querySelector('#received .tile:nth-child(1000)')").await;
    run_script(browser, "document.querySelector('#received .tile:nth-child(1000)').scrollIntoView()").await;
    wait_until(browser, "document.querySelector('#received .tile:nth-child(1000) canvas')").await;
    wait_until(browser, "!document.querySelector('#received .tile:nth-child(2) canvas')").await;
    let requests = run_script(browser, "return window.previewRequests").await.as_u64().unwrap();
    assert!(requests < 100, "{requests} previews were requested");
    assert!(browser.fits_viewport_width().await);

    browser.find(By::Id("search")).await.unwrap().send_keys("999").await.unwrap();
    wait_until(browser, "document.querySelectorAll('.tile').length === 1").await;
}

/// An opened image is never displayed because the browser cannot render it, the page is reloaded, or the browser is
/// killed.
async fn undisplayed_image_reopens_for_free(browser: WebDriverBrowser, fixture: &SharingFixture) {
    const UNSEEN_NOTICE: &str = "Free to reopen";
    fs::write(fixture.path("phone.heic"), b"\0\0\0\x18ftypheic\0\0\0\0mif1heic").unwrap();
    fixture.run_ok("encrypt --input @phone.heic --owner alice --to bob=1 -o @unseen/phone.png").await;
    let gallery = serve_gallery(fixture, "bob", "unseen").await;
    browser.goto(&gallery.address).await.unwrap();
    press_open(&browser, "phone.png", "will use your last view").await;
    confirm(&browser).await;
    browser.wait_for_text(".viewer", "Your browser cannot display this format. Save the photo").await;
    browser.press(Key::Escape).await;
    browser.wait_for_text("#received", UNSEEN_NOTICE).await;
    fs::remove_file(fixture.path("unseen/phone.png")).unwrap();

    fixture.run_ok("encrypt --input @photo.png --owner alice --to bob=1 -o @unseen/beach.png").await;
    browser.refresh().await.unwrap();
    open_and_drop_response(&browser, "Opening beach.png will use your last view.").await;
    browser.refresh().await.unwrap();
    browser.wait_for_text("#received", UNSEEN_NOTICE).await;
    open_and_drop_response(&browser, "Reopening it will not use a view.").await;
    browser.kill().await;

    let browser = WebDriverBrowser::start().await;
    browser.goto(&gallery.address).await.unwrap();
    browser.wait_for_text("#received", UNSEEN_NOTICE).await;
    press_open(&browser, "beach.png", "Reopening it will not use a view.").await;
    confirm(&browser).await;
    browser.wait_for_text(".viewer-caption", "0 views left").await;
    close_viewer(&browser).await;
    press_open(&browser, "beach.png", "No views left").await;
    confirm(&browser).await;
    browser.wait_for_text(".viewer-message", "Request sent to the owner.").await;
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
    browser.wait_for_text(".viewer", "Opening…").await;
    wait_until(browser, "window.isWithheld").await;
}
