//! Prints the reports of a run and of a sweep: the first page stands alone, and no table is wider than the paper.

use std::fs;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine};
use image_cloud_demo::analyze::report::RunReport;
use image_cloud_demo::render::html::render_run_report;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::membership::MAX_MEMBERS;
use image_cloud_protocol::time::format_utc;
use serde_json::json;
use testkit::demo::{DemoSandbox, combined_output};
use tokio::process::Command;

use super::WebDriverBrowser;

/// Widths and heights in inches.
const PAPERS: [(&str, f64, f64); 2] = [("a4", 8.27, 11.69), ("letter", 8.5, 11.0)];
/// The width of A4, the narrower paper, within the report's margins, in pixels.
const PRINTED_WIDTH: u32 = 703;

const FIGURES: [&str; 10] = [
    "Duration",
    "Total requests",
    "Successful",
    "Failed",
    "Success rate",
    "Throughput",
    "Mean",
    "P95",
    "decisions",
    "HdrHistogram",
];
/// The title of the lowest axis, which is on the page only if the whole timeline is.
const TIMELINE: &str = "Time since first request";

async fn run_demo(sandbox: &DemoSandbox, arguments: &str) {
    let arguments: Vec<&str> = arguments.split_whitespace().collect();
    let output = sandbox.demo_command(&arguments).output_async().await;
    assert!(output.status.success(), "{}", combined_output(&output));
}

/// Returns the text of a PDF's first page.
async fn first_page(pdf: &Path) -> String {
    let output = Command::new("pdftotext").args(["-raw", "-l", "1"]).arg(pdf).arg("-").output().await;
    String::from_utf8(output.expect("cannot start pdftotext; hint: install poppler-utils").stdout).unwrap()
}

/// Prints the sandbox's report, and saves it as `target/tmp/NAME-PAPER.pdf` for manual inspection.
async fn assert_printable(browser: &WebDriverBrowser, sandbox: &DemoSandbox, name: &str, on_first_page: &[&str]) {
    const CLIPPED_TABLES_SCRIPT: &str = "return [...document.querySelectorAll('table')]
        .filter(table => table.offsetWidth === 0 || table.offsetWidth > table.parentElement.clientWidth)
        .map(table => table.tHead.textContent);";
    browser.goto(format!("file://{}", sandbox.output_dir().join("report.html").display())).await.unwrap();
    browser.set_viewport(PRINTED_WIDTH, 1000).await;
    browser.cdp().send_raw("Emulation.setScrollbarsHidden", json!({"hidden": true})).await.unwrap();
    browser.cdp().send_raw("Emulation.setEmulatedMedia", json!({"media": "print"})).await.unwrap();
    let clipped: Vec<String> = browser.execute(CLIPPED_TABLES_SCRIPT, Vec::new()).await.unwrap().convert().unwrap();
    assert!(clipped.is_empty(), "{name} has clipped tables: {clipped:#?}");
    assert!(browser.fits_viewport_width().await, "{name} is wider than the paper");

    // Lines may break anywhere.
    let without_spaces = |text: &str| text.replace(char::is_whitespace, "");
    for (paper, width, height) in PAPERS {
        let pdf = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}-{paper}.pdf"));
        // WebDriver's own print command gives up after 10 s, which is too short on a busy machine.
        let size = json!({"paperWidth": width, "paperHeight": height});
        let response = browser.cdp().send_raw("Page.printToPDF", size).await.unwrap();
        fs::write(&pdf, BASE64_STANDARD.decode(response["data"].as_str().unwrap()).unwrap()).unwrap();
        let text = first_page(&pdf).await;
        for expected in FIGURES.iter().chain(on_first_page) {
            let is_printed = without_spaces(&text).contains(&without_spaces(expected));
            assert!(is_printed, "the first page of {} lacks {expected:?}:\n{text}", pdf.display());
        }
    }
}

/// Gives a report the most nodes, many failures, and long names.
fn enlarge(report: &mut RunReport) {
    report.nodes.resize(MAX_MEMBERS, report.nodes[0].clone());
    for (row, id) in report.nodes.iter_mut().zip(1..) {
        row.node = NodeId(id);
        row.address = format!("{}.example:8001", "host".repeat(15));
    }
    for election in &mut report.elections {
        let standings = &mut election.result.standings;
        standings.resize(MAX_MEMBERS, standings[0].clone());
    }
    report.failures.resize(40, report.failures[0].clone());
    report.images[0].name = "W".repeat(255);
}

#[tokio::test(flavor = "multi_thread")]
async fn run_of_any_size_can_be_handed_in() {
    let _shared = testkit::HOST_LOCK.read().await;
    let sandbox = DemoSandbox::new();
    let thresholds = " --threshold success_rate>=0.001".repeat(20);
    run_demo(&sandbox, &format!("--nodes 5 --down 1 --clients 4 --delay 100 --duration 2s{thresholds}")).await;
    let json = sandbox.report();
    let mut report: RunReport = serde_json::from_value(json.clone()).unwrap();
    let date = format_utc(report.run.started_unix_ms);

    let browser = WebDriverBrowser::start().await;
    let command = json["command"].as_str().unwrap();
    assert_printable(&browser, &sandbox, "report", &[&date, command, "encryption", TIMELINE]).await;

    enlarge(&mut report);
    fs::write(sandbox.output_dir().join("report.html"), render_run_report(&report)).unwrap();
    assert_printable(&browser, &sandbox, "large-report", &[&date, TIMELINE]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sweep_can_be_handed_in() {
    let _shared = testkit::HOST_LOCK.read().await;
    let sandbox = DemoSandbox::new();
    // Placements and failures together give a sweep its widest table.
    let placements = "--placement load,round-robin";
    run_demo(&sandbox, &format!("{placements} --nodes 5 --failures scenario --clients 4 --delay 100 --duration 3s"))
        .await;

    let browser = WebDriverBrowser::start().await;
    let expected = ["UTC", "demo --clients 4", "--seed 7", "P95 latency (ms)", "round-robin placement", "Conclusions"];
    assert_printable(&browser, &sandbox, "sweep", &expected).await;
}
