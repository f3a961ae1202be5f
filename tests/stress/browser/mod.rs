//! Browser test harness: drives the web pages through a headless browser with a phone-sized viewport.

mod dashboard;
mod election_viewer;
mod gallery;
mod gallery_people;
mod printed_report;
mod share_page;

use std::fs;
use std::ops::Deref;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use image_cloud_admin::node_runner::find_free_addresses;
use image_cloud_base::time::now;
use image_cloud_web::{PageAssets, WebPageServer};
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::WAIT_TIMEOUT;
use testkit::signals::{Signal, send_signal};
use thirtyfour::prelude::*;
use thirtyfour::stringmatch::StringMatch;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, ChildStdout, Command};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A browser and its driver process, both terminated on drop. Dereferences to [`WebDriver`].
pub struct WebDriverBrowser {
    // Drop order matters: the browser is closed through the driver process.
    driver: WebDriver,
    _process: Child,
    _output: BufReader<ChildStdout>,
    _directory: TempDir,
}

impl Deref for WebDriverBrowser {
    type Target = WebDriver;

    fn deref(&self) -> &WebDriver {
        &self.driver
    }
}

impl WebDriverBrowser {
    /// Starts a browser. Chromium and chromedriver must be installed.
    pub async fn start() -> WebDriverBrowser {
        let directory = tempfile::tempdir().unwrap();
        let mut command = Command::new("chromedriver");
        // With `--port=0`, the driver picks a port that is free for IPv6, and exits if an IPv4 connection has it.
        let port = find_free_addresses().expect("no free ports").http.port();
        command
            .arg(format!("--port={port}"))
            .env("TMPDIR", directory.path())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut process = command
            .kill_on_drop(true)
            .spawn()
            .expect("cannot start chromedriver; hint: install chromium and chromium-driver");
        let mut output = BufReader::new(process.stdout.take().unwrap());
        let mut log = String::new();
        while !log.contains("started successfully") {
            assert!(output.read_line(&mut log).await.unwrap() > 0, "chromedriver exited: {log}");
        }
        let mut capabilities = DesiredCapabilities::chrome();
        // Block DNS for external hosts, so that no request leaves the machine even if a page attempts one.
        for argument in [
            "--headless=new",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
        ] {
            capabilities.add_arg(argument).unwrap();
        }
        // Use device emulation, because a window cannot be narrower than 500 pixels.
        let phone = json!({"deviceMetrics": {"width": 360, "height": 640, "pixelRatio": 1.0}});
        capabilities.add_experimental_option("mobileEmulation", phone).unwrap();
        capabilities.set("goog:loggingPrefs", json!({"browser": "ALL", "performance": "ALL"})).unwrap();
        let driver = WebDriver::new(format!("http://127.0.0.1:{port}"), capabilities).await.unwrap();
        WebDriverBrowser { driver, _process: process, _output: output, _directory: directory }
    }

    /// Types text or special keys such as `Key::Tab`, in order.
    pub async fn press(&self, keys: impl Into<TypingData>) {
        self.action_chain().send_keys(keys).perform().await.unwrap();
    }

    /// Advances the page's clock by one second. Pages ignore clicks on elements that have only just appeared, to
    /// prevent accidental input.
    pub async fn advance_clock(&self) {
        const ADVANCE_CLOCK_SCRIPT: &str =
            "const now = performance.now.bind(performance); performance.now = () => now() + 1000;";
        self.execute(ADVANCE_CLOCK_SCRIPT, Vec::new()).await.unwrap();
    }

    /// Holds Enter down, with key repeat.
    pub async fn hold_enter(&self) {
        let devtools = self.cdp();
        let send_enter = |kind: &str, is_repeated: bool| {
            let key = json!({"type": kind, "key": "Enter", "code": "Enter", "windowsVirtualKeyCode": 13, "text": "\r",
                "autoRepeat": is_repeated});
            devtools.send_raw("Input.dispatchKeyEvent", key)
        };
        send_enter("keyDown", false).await.unwrap();
        for _ in 0..5 {
            self.advance_clock().await;
            send_enter("keyDown", true).await.unwrap();
        }
        send_enter("keyUp", false).await.unwrap();
    }

    /// Sends SIGKILL to the browser, which is a child of the driver process.
    pub async fn kill(self) {
        let driver_pid = self._process.id().unwrap();
        let children = fs::read_to_string(format!("/proc/{driver_pid}/task/{driver_pid}/children")).unwrap();
        for browser_pid in children.split_whitespace() {
            send_signal(browser_pid.parse().unwrap(), Signal::KILL);
        }
    }

    /// Presses Tab until the element with the given accessible name has focus.
    pub async fn tab_to(&self, name: &str) {
        const FOCUSED_NAME_SCRIPT: &str = "const e = document.activeElement;
            return (e.ariaLabel ?? e.labels?.[0]?.innerText ?? e.innerText ?? '').trim();";
        let mut visited = Vec::new();
        while visited.len() < 50 {
            self.press(Key::Tab).await;
            let focused: String = self.execute(FOCUSED_NAME_SCRIPT, Vec::new()).await.unwrap().convert().unwrap();
            if focused.starts_with(name) {
                return;
            }
            visited.push(focused);
        }
        panic!("Tab never reached {name:?}; visited {visited:#?}");
    }

    /// Waits for a visible element that matches `selector` and contains `text`.
    pub async fn wait_for_text(&self, selector: &str, text: &str) -> WebElement {
        let deadline = now() + WAIT_TIMEOUT;
        let find = async || {
            let query = self
                .query(By::Css(selector))
                .wait(WAIT_TIMEOUT, POLL_INTERVAL)
                .with_text(StringMatch::new(text).partial());
            query.and_displayed().first().await
        };
        let mut result = find().await;
        // Retry if the page replaced the element between finding it and reading its text.
        while result.as_ref().is_err_and(|error| error.to_string().contains("stale element")) && now() < deadline {
            result = find().await;
        }
        match result {
            Ok(element) => element,
            Err(error) => {
                let page = self.find(By::Tag("body")).await.unwrap().text().await.unwrap();
                let log = self.browser_log().await.unwrap();
                panic!("{selector} does not show {text:?}: {error}\n--- page text\n{page}\n--- browser log\n{log:#?}")
            }
        }
    }

    /// Returns the cross-origin URLs requested since the last call.
    pub async fn external_requests(&self, page: &str) -> Vec<String> {
        let origin: String = page.split_inclusive('/').take(3).collect();
        let extract_url = |message: &str| {
            let event: Value = serde_json::from_str(message).unwrap();
            let parameters = &event["message"]["params"];
            let url = parameters["request"]["url"].as_str().or(parameters["url"].as_str());
            url.filter(|_| event["message"]["method"].as_str().is_some_and(|method| method.starts_with("Network.")))
                .map(str::to_owned)
        };
        let log = self.get_log("performance").await.unwrap();
        let urls = log.iter().filter_map(|entry| extract_url(&entry.message));
        urls.filter(|url| !["blob:", "data:", &origin].iter().any(|prefix| url.starts_with(prefix))).collect()
    }

    /// Resizes the page's viewport, which is 360 × 640 pixels at first.
    pub async fn set_viewport(&self, width: u32, height: u32) {
        let metrics = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.cdp().send_raw("Emulation.setDeviceMetricsOverride", metrics).await.unwrap();
    }

    /// Returns whether the page needs no horizontal scrolling.
    pub async fn fits_viewport_width(&self) -> bool {
        const FITS_SCRIPT: &str = "const page = document.documentElement; return page.scrollWidth <= page.clientWidth;";
        self.execute(FITS_SCRIPT, Vec::new()).await.unwrap().convert().unwrap()
    }

    /// Saves a screenshot to `target/tmp/NAME.png` for manual inspection.
    pub async fn save_screenshot(&self, name: &str) {
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name).with_extension("png");
        self.screenshot(&path).await.unwrap();
    }
}

const TEST_PAGE: PageAssets = PageAssets {
    html: "<!doctype html><meta name=viewport content='width=device-width'><link rel=stylesheet href=style.css>\
           <button>Ask</button><p></p><script type=module src=script.js></script>",
    style: include_str!("../../../crates/web/src/common.css"),
    script: concat!(
        include_str!("../../../crates/web/src/common.js"),
        "document.querySelector('button').addEventListener('click', async () => {
           document.querySelector('p').append(await (await call('width')).text(), ` and ${innerWidth} pixels`);
         });"
    ),
};

#[tokio::test(flavor = "multi_thread")]
async fn page_is_keyboard_accessible_and_makes_no_external_requests() {
    let _shared = testkit::HOST_LOCK.read().await;
    let browser = WebDriverBrowser::start().await;
    let configure_routes = |config: &mut actix_web::web::ServiceConfig| {
        config.route("/width", actix_web::web::get().to(|| async { "a response" }));
    };
    let (page, other_page) = (
        WebPageServer::open(0, TEST_PAGE, configure_routes).unwrap(),
        WebPageServer::open(0, TEST_PAGE, configure_routes).unwrap(),
    );
    browser.goto(&page.address).await.unwrap();
    browser.press(Key::Tab + Key::Enter).await;
    browser.wait_for_text("p", "a response and 360 pixels").await;
    browser.save_screenshot("keyboard").await;
    assert_eq!(browser.external_requests(&page.address).await, [""; 0]);
    // Verify that the check detects a request to another origin.
    browser.goto(&other_page.address).await.unwrap();
    assert!(!browser.external_requests(&page.address).await.is_empty());
    drop(page);
    drop(other_page);
}
