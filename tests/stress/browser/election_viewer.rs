//! Browser tests of the election walkthrough page bundled with `demo lesson inside`.

use thirtyfour::prelude::*;

use super::WebDriverBrowser;

async fn open(browser: &WebDriverBrowser, query: &str) {
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/crates/demo/src/lesson/inside.html");
    browser.goto(format!("file://{file}?{query}")).await.unwrap();
}

async fn click(browser: &WebDriverBrowser, selector: &str, text: &str) {
    browser.wait_for_text(selector, text).await.click().await.unwrap();
}

/// Steps forward, answers a quiz question, drops a vote, compares the two runs and steps back.
#[tokio::test(flavor = "multi_thread")]
async fn dropped_vote_run_is_compared_with_baseline() {
    let _shared = testkit::HOST_LOCK.read().await;
    let browser = WebDriverBrowser::start().await;
    open(&browser, "").await;
    browser.wait_for_text("h1", "Node 1 is the leader in term 1.").await;
    browser.press(Key::Right).await;
    browser.wait_for_text("#question", "Which node will become the leader?").await;
    // The page does not advance until the question is answered.
    browser.press(Key::Right).await;
    browser.wait_for_text("#text", "You kill node 1.").await;
    browser.press("1").await;
    browser.wait_for_text("#then", "Correct.").await;
    for step in 0.. {
        if browser.find(By::Id("text")).await.unwrap().text().await.unwrap().contains("Vote granted") {
            break;
        }
        assert!(step < 100, "no vote was granted");
        browser.press("s").await;
        browser.press(Key::Right).await;
    }
    browser.press(Key::Right).await;
    browser.wait_for_text("#who", "Node 2 receives from node 3").await;
    click(&browser, "#changes button", "Drop this vote").await;
    browser.wait_for_text("#runs", "The vote is dropped").await;
    browser.wait_for_text("#runs", "elected only after 1").await;
    browser.wait_for_text("#runs", "Node 2 elected after 10 ms").await;
    browser.press(Key::Left).await;
    let width: i64 =
        browser.execute("return document.documentElement.scrollWidth", Vec::new()).await.unwrap().convert().unwrap();
    assert!(width <= 360, "the page overflows a phone screen: {width} px");
    browser.save_screenshot("inside").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_answer_is_corrected() {
    let _shared = testkit::HOST_LOCK.read().await;
    let browser = WebDriverBrowser::start().await;
    open(&browser, "step=2").await;
    click(&browser, "#answers button", "Node 3").await;
    browser.wait_for_text("#then", "Incorrect. The answer is “Node 2”.").await;
}

/// Without voting, two nodes lead in the same term. With voting restored, the same scenario has one leader.
#[tokio::test(flavor = "multi_thread")]
async fn disabling_votes_causes_split_brain() {
    let _shared = testkit::HOST_LOCK.read().await;
    let browser = WebDriverBrowser::start().await;
    open(&browser, "lesson=votes&step=99").await;
    browser.wait_for_text("h1", "Nodes 2 and 3 are both leaders in term 2.").await;
    click(&browser, "#changes button", "Enable voting").await;
    browser.wait_for_text("#runs", "Same run with voting").await;
    open(&browser, "lesson=log&step=99").await;
    browser.wait_for_text("h1", "Node 2 is the leader in term 2.").await;
}
