//! Browser tests of the `client serve` gallery. It matches the CLI's behavior and is fully keyboard accessible. No
//! interaction spends a view without confirmation or loses one.

use std::fs;

use futures::join;
use serde_json::Value;
use testkit::web::ServedPage;
use testkit::{Story, picture, wait_for};
use thirtyfour::prelude::*;

use super::Browser;

/// The cases share one cluster and one browser, because starting them takes longer than most cases.
#[tokio::test(flavor = "multi_thread")]
async fn the_gallery_spends_no_view_unasked_and_loses_none() {
    let _shared = testkit::MACHINE.read().await;
    let (browser, story) = join!(Browser::start(), Story::begin(&["alice", "bob", "carol"]));

    for directory in ["calls", "alice", "row", "bob", "hands", "unseen", "album"] {
        fs::create_dir(story.path(directory)).unwrap();
    }
    a_view_is_spent_for_good_only_when_the_picture_was_seen(&story).await;
    a_request_is_answered_and_a_picture_locked(&browser, &story).await;
    offers_are_fetched_together_and_opened_in_a_row(&browser, &story).await;
    the_news_are_short_and_say_what_to_do(&browser, &story).await;
    only_a_second_act_spends_a_view(&browser, &story).await;
    pictures_are_seen_before_they_are_opened(&browser, &story).await;
    a_link_is_made_on_the_page(&browser, &story).await;
    what_nobody_has_seen_opens_again_at_no_cost(browser, &story).await;
}

/// Serves a user's gallery for a subdirectory of the fixture.
async fn serve_gallery(story: &Story, user: &str, directory: &str) -> ServedPage {
    let arguments = story.words(&format!("serve --user {user} --page-port 0 --pictures @{directory}"));
    ServedPage::start(story.cluster.client_command(&arguments)).await
}

/// Runs JavaScript on the page and returns its result.
async fn run(browser: &Browser, script: &str) -> Value {
    browser.execute(script, Vec::new()).await.unwrap().json().clone()
}

/// Presses an image's Open button and waits for the confirmation dialog.
async fn press_open(browser: &Browser, name: &str, question: &str) {
    browser.shows("#pictures", name).await;
    run(browser, &format!("document.querySelector('[aria-label=\"Open {name}\"]').focus()")).await;
    browser.press(Key::Enter).await;
    browser.shows("dialog", question).await;
}

/// Confirms the dialog with Enter, after its accidental-input guard has expired.
async fn agree(browser: &Browser) {
    browser.let_time_pass().await;
    browser.press(Key::Enter).await;
}

/// Returns the total number of views that Bob has spent on the images in a directory.
async fn spent(story: &Story, directory: &str) -> u64 {
    let rights = story.done(&format!("rights @{directory} --user bob -o json")).await;
    let lines = rights.lines().filter(|line| line.starts_with('{'));
    lines.map(|line| serde_json::from_str::<Value>(line).unwrap()["right"]["spent"].as_u64().unwrap()).sum()
}

/// Until an image has been displayed or saved, it reopens without spending a view, even after `client serve` restarts.
async fn a_view_is_spent_for_good_only_when_the_picture_was_seen(story: &Story) {
    story.done("encrypt --input @photo.png --owner alice --to bob=2 -o @calls/beach.png").await;
    let image = story.done("inspect @calls/beach.png -o json").await;
    let image = serde_json::from_str::<Value>(&image).unwrap()["image"].as_str().unwrap().to_owned();
    let gallery = serve_gallery(story, "bob", "calls").await;
    let open = async |gallery: &ServedPage| {
        let answer = gallery.post(&format!("open?image={image}"), Vec::new()).await;
        let left = answer.headers()["x-left"].to_str().unwrap().to_owned();
        assert_eq!(answer.headers()["content-security-policy"], "sandbox; default-src 'none'");
        assert!(answer.bytes().await.unwrap() == story.original, "bit for bit");
        left
    };
    let (one, other) = join!(open(&gallery), open(&gallery));
    assert_eq!([one, other, open(&gallery).await], ["1", "1", "1"]);
    drop(gallery);
    let gallery = serve_gallery(story, "bob", "calls").await;
    assert_eq!(open(&gallery).await, "1");
    gallery.post(&format!("seen?image={image}"), Vec::new()).await;
    assert_eq!([open(&gallery).await, open(&gallery).await], ["0", "0"], "the next view is another one");
}

async fn a_request_is_answered_and_a_picture_locked(browser: &Browser, story: &Story) {
    story.done("encrypt --input @photo.png --owner alice --to bob=3 -o @asked.png").await;
    story.done("view --input @asked.png --user bob -o @a.png").await;
    story.done("request @asked.png --views 5 --user carol").await;
    let gallery = serve_gallery(story, "alice", "alice").await;
    browser.goto(&gallery.address).await.unwrap();
    browser.shows("#letters", "carol asks for 5 views of photo.png").await;
    browser.shows("#own", "bob: 2 of 3 views left").await;
    browser.shows("#own ol", "bob, ").await;
    browser.photograph("gallery-alice").await;
    browser.tab_to("Views").await;
    browser.press("3" + Key::Tab + Key::Enter).await;
    browser.shows("#news", "You gave carol 3 views of photo.png").await;
    browser.shows("#letters", "Nobody waits").await;
    let opened = story.done("view --input @asked.png --user carol -o @carol.png").await;
    assert!(opened.contains("2 of 3 views left"), "{opened}");

    choose(browser, story, &["photo.png"]).await;
    browser.tab_to("For whom").await;
    browser.press("bob" + Key::Tab + "2" + Key::Enter).await;
    browser.shows("#news", "photo.png is locked as locked_photo.png, and offered to bob").await;
    browser.shows("#own", "bob: 2 of 2 views left").await;
    browser.photograph("gallery-locked").await;
    for (name, seed) in [("one.png", 8), ("two.png", 9)] {
        fs::write(story.path(name), picture(seed)).unwrap();
    }
    choose(browser, story, &["one.png", "two.png"]).await;
    browser.tab_to("For whom").await;
    browser.press("bob; carol=4" + Key::Tab + Key::Tab + Key::Enter).await;
    browser.shows("#news", "2 pictures are locked, and offered to bob and carol.").await;
    browser.shows("#own", "carol: 4 of 4 views left").await;
    let opened = story.done("view --input @alice/locked_photo.png --user bob -o @b.png").await;
    assert!(opened.contains("1 of 2 views left") && story.read("b.png") == story.read("photo.png"), "{opened}");
    assert_eq!(browser.requests_elsewhere(&gallery.address).await, [""; 0]);
    story.done("decline all --yes --user bob").await;
}

/// Selects fixture files to seal. Uses the driver, because a headless browser has no keyboard-accessible file picker.
async fn choose(browser: &Browser, story: &Story, names: &[&str]) {
    let paths: Vec<String> = names.iter().map(|name| story.path(name).display().to_string()).collect();
    browser.find(By::Id("files")).await.unwrap().send_keys(paths.join("\n")).await.unwrap();
}

/// Navigating to the next image asks for confirmation before spending a view. Navigating back spends none.
async fn offers_are_fetched_together_and_opened_in_a_row(browser: &Browser, story: &Story) {
    const HEBREW: &str = "תמונה";
    for (name, seed) in [(HEBREW, 10), ("hill.png", 11), ("lake.png", 12)] {
        fs::write(story.path(name), picture(seed)).unwrap();
    }
    story.done(&format!("share @{HEBREW} @hill.png @lake.png --to bob=1 --user alice")).await;
    let gallery = serve_gallery(story, "bob", "row").await;
    browser.goto(&gallery.address).await.unwrap();
    browser.shows("#letters", "3 pictures are offered to you").await;
    // The view count appears to the right of the name, even for a right-to-left name.
    let places = "const p = [...document.querySelectorAll('#letters p')].find((p) => p.textContent.includes('תמונה'));
        const number = document.createRange();
        number.setStart(p.lastChild, 2);
        number.setEnd(p.lastChild, 3);
        return [p.querySelector('.name'), number].map((one) => one.getBoundingClientRect().x);";
    let places: [f64; 2] = serde_json::from_value(run(browser, places).await).unwrap();
    assert!(places[0] < places[1], "{places:?}");
    browser.photograph("gallery-offers").await;
    run(browser, "document.querySelector('#letters .main').click()").await;
    browser.shows("#news", "3 pictures are here. Fetching spent no view.").await;
    browser.shows("#letters", "Nobody waits").await;

    let first = run(browser, "return document.querySelector('[data-image]').ariaLabel.replace('Open ', '')").await;
    press_open(browser, first.as_str().unwrap(), "spends your last view").await;
    agree(browser).await;
    browser.shows("dialog", "0 views left").await;
    browser.photograph("gallery-open").await;
    let title = run(browser, "return document.querySelector('dialog h2').textContent").await;
    browser.press(Key::Right).await;
    browser.shows("dialog", "spends your last view").await;
    browser.photograph("gallery-asks").await;
    browser.press(Key::Left).await;
    browser.shows("dialog h2", title.as_str().unwrap()).await;
    assert_eq!(spent(story, "row").await, 1);
    browser.press(Key::Right).await;
    agree(browser).await;
    browser.shows("dialog", "0 views left").await;
    assert_eq!(spent(story, "row").await, 2);
}

/// A notification about many images does not cover the gallery, and its hint matches the error.
async fn the_news_are_short_and_say_what_to_do(browser: &Browser, story: &Story) {
    let mut names = Vec::new();
    for number in 0..6 {
        names.extend([format!("trip-{number}.png"), format!("notes-of-the-trip-{number}.txt")]);
        fs::write(story.path(&names[names.len() - 2]), picture(20 + number)).unwrap();
        fs::write(story.path(&names[names.len() - 1]), "no picture").unwrap();
    }
    story.done("encrypt @photo.png --owner alice --to bob=1 -o @received.png").await;
    let gallery = serve_gallery(story, "bob", "bob").await;
    browser.goto(&gallery.address).await.unwrap();
    browser.shows("#own", "You have locked none yet").await;
    choose(browser, story, &names.iter().map(String::as_str).collect::<Vec<_>>()).await;
    run(browser, "document.querySelector('#lock button').click(); scrollTo(0, document.body.scrollHeight)").await;
    browser.shows("#news", "6 pictures are locked. notes-of-the-trip-0.txt and 5 more are not locked: ").await;
    browser.photograph("gallery-news").await;
    let covered = "return document.getElementById('news').offsetHeight / innerHeight";
    let covered = run(browser, covered).await.as_f64().unwrap();
    assert!(covered < 0.4, "{covered} of the window");

    browser.refresh().await.unwrap();
    browser.shows("#own", "trip-0.png").await;
    choose(browser, story, &["received.png"]).await;
    run(browser, "document.querySelector('#lock button').click()").await;
    browser.shows("#news", "received.png is not locked: it is locked already. To open it, put it into").await;
}

/// Double-clicking "Open" or holding Enter only opens the dialog, even if the confirm button appears under the pointer
/// or takes focus.
async fn only_a_second_act_spends_a_view(browser: &Browser, story: &Story) {
    // The gallery detects sealed images by content, not by file name.
    let said = story.done("encrypt --input @photo.png --owner alice --to bob=3 -o @hands/beach.jpg").await;
    assert!(said.contains("it is a PNG, though its name ends in .jpg"), "{said}");
    let gallery = serve_gallery(story, "bob", "hands").await;
    // Discard the network log of earlier cases.
    browser.goto("about:blank").await.unwrap();
    browser.requests_elsewhere(&gallery.address).await;
    browser.goto(&gallery.address).await.unwrap();
    browser.shows("#pictures", "3 views left, from alice").await;
    browser.photograph("gallery-bob").await;
    browser.tab_to("Open beach.jpg").await;
    browser.press(Key::Enter).await;
    browser.shows("dialog", "Opening beach.jpg spends 1 of your 3 views.").await;
    agree(browser).await;
    browser.shows("dialog", "2 views left").await;
    assert_eq!(run(browser, "return document.querySelector('dialog img').naturalWidth").await, 96);
    browser.press(Key::Escape).await;
    browser.shows("#pictures", "2 views left").await;

    run(browser, "document.querySelector('[data-image]').focus()").await;
    browser.hold_enter().await;
    browser.shows("dialog", "Open it?").await;
    let under_the_question = "const place = document.querySelector('dialog .main').getBoundingClientRect();
        document.querySelector('dialog').close();
        const { style } = document.querySelector('[data-image]');
        [style.position, style.left, style.top] = ['fixed', `${place.x}px`, `${place.y}px`];";
    run(browser, under_the_question).await;
    let open = browser.find(By::Css("[data-image]")).await.unwrap();
    browser.action_chain().double_click_element(&open).perform().await.unwrap();
    browser.shows("dialog", "Open it?").await;
    assert_eq!(spent(story, "hands").await, 1);

    // Reloading the page, or navigating away and back, does not spend a view either.
    browser.refresh().await.unwrap();
    browser.goto("about:blank").await.unwrap();
    browser.back().await.unwrap();
    browser.shows("#pictures", "2 views left").await;
    assert_eq!(spent(story, "hands").await, 1);
    assert_eq!(browser.requests_elsewhere(&gallery.address).await, [""; 0]);
}

/// Bob sees the previews that Alice enabled, both before fetching and before opening, without spending a view.
async fn pictures_are_seen_before_they_are_opened(browser: &Browser, story: &Story) {
    for (name, seed) in [("harbour.png", 41), ("tower.png", 42), ("cake.png", 43)] {
        fs::write(story.path(name), picture(seed)).unwrap();
    }
    story.done("album Lisbon @harbour.png @tower.png --to bob=2 --preview=sharp --user alice").await;
    story.done("share @cake.png --to bob=1 --preview --user alice").await;
    let gallery = serve_gallery(story, "bob", "album").await;
    browser.goto(&gallery.address).await.unwrap();
    browser.shows("#letters", "3 pictures are offered to you").await;
    let previews = async |part: &str, number: usize| {
        wait_for("the previews are there", async || {
            // Previews load lazily when scrolled into view.
            let look = format!(
                "document.querySelector('{part} .frame:not(:has(canvas))')?.scrollIntoView();
                return document.querySelectorAll('{part} .frame canvas').length"
            );
            let found = run(browser, &look).await;
            (found == number).then_some(())
        })
        .await;
    };
    previews("#letters", 3).await;
    browser.photograph("gallery-previews-offered").await;
    run(browser, "document.querySelector('#letters .main').click()").await;
    browser.shows("#news", "3 pictures are here. Fetching spent no view.").await;
    browser.shows("#pictures .album", "Lisbon, from alice, 2 pictures").await;
    previews("#pictures", 3).await;
    browser.photograph("gallery-previews").await;
    assert_eq!(run(browser, "return document.querySelectorAll('#pictures .blurred').length").await, 1);
    assert_eq!(spent(story, "album").await, 0);
}

/// From the image's card, Alice creates a share link, adds a view to it and revokes it.
async fn a_link_is_made_on_the_page(browser: &Browser, story: &Story) {
    let gallery = serve_gallery(story, "alice", "alice").await;
    browser.goto(&gallery.address).await.unwrap();
    browser.shows("#own", "cake.png").await;
    run(browser, "document.querySelector('[aria-label=\"Make a link to cake.png\"]').click()").await;
    browser.shows("#linker", "A link to this picture").await;
    browser.press("Oma" + Key::Enter).await;
    browser.tab_to("Make the link").await;
    browser.photograph("gallery-link").await;
    browser.press(Key::Enter).await;
    browser.shows("#linker", "The link for Oma").await;
    browser.photograph("gallery-link-made").await;
    let url = run(browser, "return document.querySelector('#linker input').value").await;
    assert!(url.as_str().unwrap().contains("/#"), "{url}");
    browser.press(Key::Escape).await;
    browser.shows("#own", "Oma (by a link): 3 of 3 views left").await;
    let press = "[...document.querySelectorAll('button')].find((one) => one.ariaLabel === 'LABEL').click()";
    run(browser, &press.replace("LABEL", "Give Oma one more view of cake.png")).await;
    browser.shows("#own", "Oma (by a link): 4 of 4 views left").await;
    browser.photograph("gallery-own").await;
    run(browser, &press.replace("LABEL", "Take cake.png back from Oma")).await;
    browser.shows("#news", "Oma cannot open cake.png any more.").await;
    assert!(story.done("links --user alice").await.contains("there is none"));
}

/// An opened image is never displayed because the browser cannot render it, the page is reloaded, or the browser is
/// killed.
async fn what_nobody_has_seen_opens_again_at_no_cost(browser: Browser, story: &Story) {
    const UNSEEN: &str = "opened, and not seen: it opens again at no cost";
    fs::write(story.path("phone.heic"), b"\0\0\0\x18ftypheic\0\0\0\0mif1heic").unwrap();
    story.done("encrypt --input @phone.heic --owner alice --to bob=1 -o @unseen/phone.png").await;
    let gallery = serve_gallery(story, "bob", "unseen").await;
    browser.goto(&gallery.address).await.unwrap();
    press_open(&browser, "phone.png", "spends your last view").await;
    agree(&browser).await;
    browser.shows("dialog", "Browsers do not draw this kind of picture: save it.").await;
    browser.press(Key::Escape).await;
    browser.shows("#pictures", UNSEEN).await;
    fs::remove_file(story.path("unseen/phone.png")).unwrap();

    story.done("encrypt --input @photo.png --owner alice --to bob=1 -o @unseen/beach.png").await;
    browser.refresh().await.unwrap();
    open_without_seeing(&browser, "Opening beach.png spends your last view.").await;
    browser.refresh().await.unwrap();
    browser.shows("#pictures", UNSEEN).await;
    open_without_seeing(&browser, "Opening it again costs nothing.").await;
    browser.kill().await;

    let browser = Browser::start().await;
    browser.goto(&gallery.address).await.unwrap();
    browser.shows("#pictures", UNSEEN).await;
    press_open(&browser, "beach.png", "Opening it again costs nothing.").await;
    agree(&browser).await;
    browser.shows("dialog h2", "photo.png").await;
    browser.shows("#pictures", "Ask for views").await;
    assert_eq!(spent(story, "unseen").await, 1);
}

/// Opens the image, but drops the server's response before the page can process it.
async fn open_without_seeing(browser: &Browser, question: &str) {
    let withhold = "const ask = window.fetch;
        window.fetch = async (address, options) => {
          const answer = await ask(address, options);
          if (!address.includes('/open?')) return answer;
          window.isWithheld = true;
          return new Promise(() => {});
        };";
    press_open(browser, "beach.png", question).await;
    run(browser, withhold).await;
    agree(browser).await;
    browser.shows("dialog", "Opening…").await;
    wait_for("the program has answered", async || {
        (run(browser, "return window.isWithheld === true").await == true).then_some(())
    })
    .await;
}
