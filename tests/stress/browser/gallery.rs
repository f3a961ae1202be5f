//! `client serve`: the page does what the commands do, and needs only a keyboard. Whatever hands do, no view is spent unasked, and none is
//! lost.

use std::fs;

use futures::join;
use serde_json::Value;
use testkit::web::ServedPage;
use testkit::{Story, picture, wait_for};
use thirtyfour::prelude::*;

use super::Browser;

/// All cases share one cluster and one browser: these take longer to start than most cases take.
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

/// Serves a user's gallery for a directory of the story.
async fn serve_gallery(story: &Story, user: &str, directory: &str) -> ServedPage {
    let arguments = story.words(&format!("serve --user {user} --page-port 0 --pictures @{directory}"));
    ServedPage::start(story.cluster.client_command(&arguments)).await
}

/// Runs a script on the page.
async fn run(browser: &Browser, script: &str) -> Value {
    browser.execute(script, Vec::new()).await.unwrap().json().clone()
}

/// Presses the button that opens a picture, and waits for the question.
async fn press_open(browser: &Browser, name: &str, question: &str) {
    browser.shows("#pictures", name).await;
    run(browser, &format!("document.querySelector('[aria-label=\"Open {name}\"]').focus()")).await;
    browser.press(Key::Enter).await;
    browser.shows("dialog", question).await;
}

/// Presses Enter on a question that has been there for a while.
async fn agree(browser: &Browser) {
    browser.let_time_pass().await;
    browser.press(Key::Enter).await;
}

/// How many views of the pictures in a directory were spent.
async fn spent(story: &Story, directory: &str) -> u64 {
    let rights = story.done(&format!("rights @{directory} --user bob -o json")).await;
    let lines = rights.lines().filter(|line| line.starts_with('{'));
    lines.map(|line| serde_json::from_str::<Value>(line).unwrap()["right"]["spent"].as_u64().unwrap()).sum()
}

/// Until a picture was seen or saved it opens again at no cost, also from a new `client serve`.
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

/// Chooses files of the story to be locked. The keyboard cannot do that in a headless browser, so the driver does.
async fn choose(browser: &Browser, story: &Story, names: &[&str]) {
    let paths: Vec<String> = names.iter().map(|name| story.path(name).display().to_string()).collect();
    browser.find(By::Id("files")).await.unwrap().send_keys(paths.join("\n")).await.unwrap();
}

/// Moving on to another picture asks before it spends a view, and coming back spends none.
async fn offers_are_fetched_together_and_opened_in_a_row(browser: &Browser, story: &Story) {
    const HEBREW: &str = "תמונה";
    for (name, seed) in [(HEBREW, 10), ("hill.png", 11), ("lake.png", 12)] {
        fs::write(story.path(name), picture(seed)).unwrap();
    }
    story.done(&format!("share @{HEBREW} @hill.png @lake.png --to bob=1 --user alice")).await;
    let gallery = serve_gallery(story, "bob", "row").await;
    browser.goto(&gallery.address).await.unwrap();
    browser.shows("#letters", "3 pictures are offered to you").await;
    // The number of views stands behind the name, though the name is written from right to left.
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

/// What the page says about many pictures leaves room for them, and its advice fits.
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

/// A double click on "Open" and a held Enter only lead to the question, though the button that spends the view then lies under them.
async fn only_a_second_act_spends_a_view(browser: &Browser, story: &Story) {
    // The page finds locked pictures by their content, not by their names.
    let said = story.done("encrypt --input @photo.png --owner alice --to bob=3 -o @hands/beach.jpg").await;
    assert!(said.contains("it is a PNG, though its name ends in .jpg"), "{said}");
    let gallery = serve_gallery(story, "bob", "hands").await;
    // Forget what the pages of other cases have requested.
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

    // Neither do loading the page again, leaving it and coming back.
    browser.refresh().await.unwrap();
    browser.goto("about:blank").await.unwrap();
    browser.back().await.unwrap();
    browser.shows("#pictures", "2 views left").await;
    assert_eq!(spent(story, "hands").await, 1);
    assert_eq!(browser.requests_elsewhere(&gallery.address).await, [""; 0]);
}

/// Bob sees what alice lets him see, before he fetches a picture and before he opens it, and it costs no view.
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
            // They come when they are in view.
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

/// Alice makes a link, gives one more view and takes the link back, all on the card of the picture.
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

/// A picture is opened, and the user does not get to see it: the browser does not draw it, the page is loaded again, the browser is killed.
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

/// Opens the picture on the page, whose program answers, but the page never gets the answer.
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
