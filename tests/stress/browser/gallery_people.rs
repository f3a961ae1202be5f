//! Browser tests of an owner who manages people and albums in the gallery. Each step is checked by opening the photos as
//! the recipient.

use std::fs;

use futures::join;
use image_cloud_client::api::new_request_id;
use testkit::local_pages::PageServerProcess;
use testkit::share_link::ShareLinkClient;
use testkit::{SharingFixture, test_png};
use thirtyfour::prelude::*;

use super::WebDriverBrowser;
use super::gallery::{run_script, select_files, serve_gallery, wait_until};

/// The first and the last photo are related by their name. Another name would be an element, if it were parsed as HTML.
const PHOTOS: [&str; 5] = ["a.png", "b.png", "c&lt;i&gt;.png", "d.png", "a.webp"];
const LINK_NAME: &str = "<b>Oma</b>";

struct Scene {
    browser: WebDriverBrowser,
    fixture: SharingFixture,
    gallery: PageServerProcess,
}

#[tokio::test(flavor = "multi_thread")]
async fn owner_manages_people_and_albums_without_a_terminal() {
    let _shared = testkit::HOST_LOCK.read().await;
    let (browser, fixture) = join!(WebDriverBrowser::start(), SharingFixture::start(&["alice", "bob"]));
    for directory in ["alice", "bob"] {
        fs::create_dir(fixture.path(directory)).unwrap();
    }
    for (seed, name) in (30..).zip(PHOTOS) {
        fs::write(fixture.path(name), test_png(seed)).unwrap();
    }
    let gallery = serve_gallery(&fixture, "alice", "alice").await;
    let scene = Scene { browser, fixture, gallery };
    scene.browser.goto(&scene.gallery.address).await.unwrap();
    scene.browser.wait_for_text("#empty", "No photos yet").await;

    scene.photos_are_selected_by_keyboard_and_shared().await;
    let link = scene.album_reaches_its_recipients_with_later_photos().await;
    scene.ending_access_names_what_else_closes().await;
    scene.unlimited_link_becomes_unlimited_again(&link).await;
    scene.removal_from_an_album_closes_only_its_access(&link).await;
    assert_eq!(scene.browser.external_requests(&scene.gallery.address).await, [""; 0]);
    scene.recipient_has_the_whole_album().await;
    scene.everything_ends(&link).await;
}

impl Scene {
    /// Presses Enter on the first button in `scope` whose accessible name starts with `name`.
    async fn press_button(&self, scope: &str, name: &str) {
        let button = format!(
            "[...document.querySelectorAll(`{scope} :is(button, summary)`)].find((button) => \
             (button.ariaLabel ?? button.textContent).startsWith(`{name}`) && !button.hasAttribute('aria-busy'))"
        );
        wait_until(&self.browser, &format!("({button})?.focus() ?? document.activeElement === {button}")).await;
        self.browser.press(Key::Enter).await;
    }

    /// Waits for a message, which must need no terminal.
    async fn expect(&self, scope: &str, text: &str) {
        let message = self.browser.wait_for_text(scope, text).await.text().await.unwrap();
        let has_id = message.split(|character: char| !character.is_ascii_hexdigit()).any(|run| run.len() >= 12);
        assert!(!has_id && !message.contains("client ") && !message.contains("--"), "{message}");
    }

    async fn save_screenshots(&self, name: &str) {
        self.browser.set_viewport(1280, 800).await;
        self.browser.save_screenshot(&format!("{name}-laptop")).await;
        self.browser.set_viewport(360, 640).await;
        self.browser.save_screenshot(&format!("{name}-phone")).await;
        assert!(self.browser.fits_viewport_width().await, "{name}");
    }

    /// Returns the photos that Bob can open, by opening them.
    async fn opened_by_bob(&self) -> Vec<&'static str> {
        let fixture = &self.fixture;
        fixture.run_client("fetch all -o @bob --user bob").await;
        let output = tempfile::tempdir_in(fixture.path("")).unwrap();
        let directory = output.path().file_name().unwrap().display();
        fixture.run_client(&format!("view @bob -o @{directory}/ --user bob")).await;
        let files = fs::read_dir(output.path()).unwrap().map(|entry| fs::read(entry.unwrap().path()).unwrap());
        let opened: Vec<Vec<u8>> = files.collect();
        PHOTOS.into_iter().filter(|name| opened.contains(&fixture.read(name))).collect()
    }

    async fn photos_are_selected_by_keyboard_and_shared(&self) {
        let browser = &self.browser;
        select_files(browser, &self.fixture, &PHOTOS[..3]).await;
        browser.press(Key::Enter).await;
        self.expect("#notice", "3 photos were added.").await;
        browser.wait_for_text("#owned", "3 photos").await;

        browser.tab_to("Open a.png").await;
        browser.press(Key::Space + Key::Right + Key::Space).await;
        browser.wait_for_text("#selection", "2 selected").await;
        self.save_screenshots("gallery-selection").await;
        browser.tab_to("Share").await;
        browser.press(Key::Enter).await;
        browser.wait_for_text("#share-dialog", "Share 2 photos").await;
        browser.press("bbo" + Key::Enter).await;
        self.expect("#share-dialog", "check the spelling").await;
        browser.press(Key::Backspace + Key::Backspace + "ob" + Key::Tab + "20" + Key::Enter).await;
        self.expect("#notice", "Shared 2 photos with bob.").await;
        assert_eq!(self.opened_by_bob().await, PHOTOS[..2]);
    }

    async fn album_reaches_its_recipients_with_later_photos(&self) -> ShareLinkClient {
        let browser = &self.browser;
        self.press_button("#owned", "Select all").await;
        self.press_button("#selection", "Add to album").await;
        browser.press("Summer" + Key::Enter).await;
        self.expect("#notice", "Added 3 photos to the album Summer.").await;

        self.press_button("#owned", "Share album Summer").await;
        self.press_button("#album-dialog", "Add users").await;
        browser.press("bob" + Key::Tab + "20" + Key::Enter).await;
        self.expect("#album-dialog", "Shared the album Summer with bob.").await;
        self.press_button("#album-dialog", "Create link").await;
        browser.press(LINK_NAME + Key::Tab + Key::Backspace + Key::Enter).await;
        self.expect("#link-dialog", "The link opens 3 photos.").await;
        let url = run_script(browser, "return document.querySelector('#link-dialog input').value").await;
        self.press_button("#link-dialog", "Close").await;
        self.expect("#album-dialog", &format!("{LINK_NAME} (link): unlimited views")).await;
        self.save_screenshots("gallery-album").await;
        self.press_button("#album-dialog", "Close").await;

        select_files(browser, &self.fixture, &PHOTOS[3..]).await;
        browser.tab_to("Album").await;
        browser.press("summer").await;
        self.expect("#upload-dialog", &format!("The photos go to bob and {LINK_NAME} (link).")).await;
        self.save_screenshots("gallery-upload").await;
        browser.press(Key::Enter).await;
        self.expect("#notice", "Added 2 photos to the album Summer").await;
        let link = ShareLinkClient::new(&self.fixture, url.as_str().unwrap());
        assert_eq!(self.opened_by_bob().await, PHOTOS);
        assert_eq!(count_opened(&link).await, 5);
        // The link's copies have no tiles of their own.
        assert_eq!(run_script(browser, "return document.querySelectorAll('.tile').length").await, 5);
        link
    }

    async fn ending_access_names_what_else_closes(&self) {
        self.press_button("#pages", "People").await;
        self.expect("#people", "18 to 19 per photo").await;
        self.press_button(".person:last-child", "Show 5 photos").await;
        self.expect("#people", "Last viewed").await;
        self.save_screenshots("gallery-people").await;
        self.press_button("#people", "End access to a.png for bob").await;
        self.expect("#confirm-dialog", "This also closes a.webp").await;
        self.save_screenshots("gallery-confirm").await;
        self.browser.press(Key::Enter).await;
        assert_eq!(self.opened_by_bob().await, PHOTOS, "Enter should cancel");

        self.press_button("#people", "End access to a.png for bob").await;
        self.press_button("#confirm-dialog", "End access").await;
        self.expect("#notice", "bob can no longer open a.png.").await;
        assert_eq!(self.opened_by_bob().await, PHOTOS[1..4]);
        self.press_button("#people", "Show 2 withheld photos").await;
        self.press_button("#people", "Give back all 2").await;
        self.expect("#notice", "bob can open 2 photos again.").await;
        assert_eq!(self.opened_by_bob().await, PHOTOS);
    }

    async fn unlimited_link_becomes_unlimited_again(&self, link: &ShareLinkClient) {
        self.press_button(".person:first-child", "Show 5 photos").await;
        self.press_button("#people", &format!("End access to b.png for {LINK_NAME}")).await;
        self.press_button("#confirm-dialog", "End access").await;
        self.expect("#notice", "can no longer open b.png.").await;
        assert_eq!(count_opened(link).await, 4);
        self.press_button("#people", "Show 1 withheld photo").await;
        self.press_button("#people", "Give back b.png").await;
        self.expect("#people", "b.png: unlimited views").await;
        assert_eq!(count_opened(link).await, 5);
        assert!(link.status().await.unwrap().left.values().all(|left| *left > 1_000));
        assert_eq!(run_script(&self.browser, "return document.querySelectorAll('b, i').length").await, 0);
    }

    async fn removal_from_an_album_closes_only_its_access(&self, link: &ShareLinkClient) {
        self.press_button("#pages", "Photos").await;
        self.press_button("header", "Select").await;
        self.press_button("#owned", "b.png").await;
        self.press_button("#owned", "d.png").await;
        self.press_button("#selection", "Remove from album").await;
        self.expect("#confirm-dialog", "This ends access through the album for bob and").await;
        self.press_button("#confirm-dialog", "Remove").await;
        self.expect("#notice", "bob can still open 1 photo that you also shared outside this album").await;
        assert_eq!(self.opened_by_bob().await, [PHOTOS[0], PHOTOS[1], PHOTOS[2], PHOTOS[4]]);
        assert_eq!(count_opened(link).await, 3);

        self.press_button("#owned", "Select all without").await;
        self.press_button("#selection", "Add to album").await;
        self.press_button("#add-dialog", "Summer").await;
        self.press_button("#add-dialog", "Add").await;
        self.expect("#notice", "b.png and d.png were left out").await;
        self.save_screenshots("gallery-withheld").await;
        self.press_button("#notice", "Put back").await;
        self.press_button("#confirm-dialog", "Put back").await;
        self.expect("#notice", "Added 2 photos to the album Summer").await;
        assert_eq!(self.opened_by_bob().await, PHOTOS);
        assert_eq!(count_opened(link).await, 5);
    }

    /// Bob had fetched two of the photos before the album existed.
    async fn recipient_has_the_whole_album(&self) {
        let bobs = serve_gallery(&self.fixture, "bob", "bob").await;
        self.browser.goto(&bobs.address).await.unwrap();
        self.expect("#received h3", "Summer 5 photos from alice").await;
        assert_eq!(run_script(&self.browser, "return document.querySelectorAll('.tile').length").await, 5);
    }

    async fn everything_ends(&self, link: &ShareLinkClient) {
        self.browser.goto(&self.gallery.address).await.unwrap();
        self.press_button("#pages", "People").await;
        self.press_button("#people", "End all access for bob").await;
        self.expect("#confirm-dialog", "bob is removed from the album Summer.").await;
        self.press_button("#confirm-dialog", "End all access").await;
        self.expect("#notice", "bob can no longer open any of your photos.").await;
        assert_eq!(self.opened_by_bob().await, [""; 0]);
        assert_eq!(count_opened(link).await, 5);

        self.press_button("#people", "Withdraw link").await;
        self.press_button("#confirm-dialog", "Withdraw link").await;
        self.expect("#notice", "no longer works").await;
        assert!(link.status().await.is_err());
    }
}

/// Counts the photos that the link's visitor gets a key for.
async fn count_opened(link: &ShareLinkClient) -> usize {
    let mut count = 0;
    let views_left = link.status().await.unwrap().left;
    for image in link.list().await["pictures"].as_array().unwrap() {
        // The link does not even serve the header of a revoked photo.
        if views_left.get(&image["image"].as_str().unwrap().parse().unwrap()).is_none_or(|left| *left == 0) {
            continue;
        }
        let request = u128::from_be_bytes(new_request_id().0);
        count += usize::from(link.view(&link.header_of(image).await, request).await.is_ok());
    }
    count
}
