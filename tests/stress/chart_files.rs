//! Renders chart files with librsvg, which, like document editors, knows less CSS than a browser.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use image::{Rgba, RgbaImage};
use testkit::demo::DemoSandbox;
use testkit::program::Program;

const WHITE: Rgba<u8> = Rgba([255; 4]);
/// A file starts with three lines: the root element, the background and the group that holds the shapes.
const HEADER_LINES: usize = 3;

#[test]
fn charts_of_runs_and_sweeps_are_readable_without_a_browser() {
    let _shared = testkit::HOST_LOCK.blocking_read();
    // A timeline, lines with a reference line, and groups of bars.
    for (options, expected_classes) in [
        ("--duration 4s --fail-for 1s --failures scenario", "bar band hatched p50 p95 p99 max"),
        ("--duration 1s --nodes 1 --rate 10,20", "series p99"),
        ("--duration 1s --placement load,single", "bar"),
    ] {
        let sandbox = DemoSandbox::new();
        sandbox.demo_command(&["--clients", "3", "--delay", "20"]).words(options).run().expect_success();
        let classes = check_charts_in(&sandbox.output_dir());
        for expected in expected_classes.split(' ') {
            assert!(classes.iter().any(|class| class == expected), "{options}: no {expected} in {classes:?}");
        }
    }
}

#[test]
fn charts_of_the_manual_are_readable_without_a_browser() {
    let _shared = testkit::HOST_LOCK.blocking_read();
    let classes = check_charts_in(&Path::new(env!("CARGO_MANIFEST_DIR")).join("docs"));
    assert!(classes.iter().any(|class| class == "whisker"), "{classes:?}");
}

/// Checks every chart in a directory, and returns the classes of their shapes.
fn check_charts_in(directory: &Path) -> Vec<String> {
    let mut classes = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        let is_diagram = name == "encryption.svg";
        if name.ends_with(".svg") && !is_diagram {
            let svg = fs::read_to_string(directory.join(&name)).unwrap();
            check_background(&name, &svg);
            classes.extend(check_shapes(&name, &svg));
        }
    }
    classes
}

fn check_background(name: &str, svg: &str) {
    let image = render(svg);
    assert_eq!(*image.get_pixel(0, 0), WHITE, "{name}: the background");
    let black_count = image.pixels().filter(|pixel| is_darker_than(**pixel, 40)).count();
    let black_percent = 100 * black_count / image.pixels().count();
    assert!(black_percent < 5, "{name} is {black_percent}% black");
}

/// Renders the shapes of each class alone, because curves can cover each other. Returns the classes.
fn check_shapes(name: &str, svg: &str) -> Vec<String> {
    let header: String = svg.lines().take(HEADER_LINES).collect();
    let definitions = svg.lines().find(|line| line.starts_with("<defs>")).unwrap_or_default();
    let groups = shapes_by_class(svg);
    for class in ["title", "tick end", "tick middle", "axis", "grid"] {
        assert!(groups.contains_key(class), "{name} has no {class:?}");
    }
    for (class, shapes) in &groups {
        let image = render(&format!("{header}{definitions}{shapes}</g></svg>"));
        // Labels must be dark, but grid lines and bands are faint by design.
        let limit = if shapes.contains("<text") { 200 } else { 250 };
        assert!(image.pixels().any(|pixel| is_darker_than(*pixel, limit)), "{name}: {class:?} is invisible");
    }
    groups.into_keys().collect()
}

/// Groups the lines of a file, each of which is one shape.
fn shapes_by_class(svg: &str) -> BTreeMap<String, String> {
    let mut groups: BTreeMap<String, String> = BTreeMap::new();
    for shape in svg.lines() {
        let Some((_, rest)) = shape.split_once("class=\"") else { continue };
        let (class, _) = rest.split_once('"').unwrap();
        let is_white = matches!(class, "ground" | "faded");
        // A sample in the legend must not stand in for its curve.
        let is_legend_sample = shape.starts_with("<path") && !shape.contains("L ");
        if !is_white && !is_legend_sample {
            groups.entry(class.to_owned()).or_default().push_str(shape);
        }
    }
    groups
}

fn is_darker_than(Rgba([red, green, blue, _]): Rgba<u8>, limit: u16) -> bool {
    let brightness = (u16::from(red) + u16::from(green) + u16::from(blue)) / 3;
    brightness < limit
}

fn render(svg: &str) -> RgbaImage {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("chart.svg"), svg).unwrap();
    Program::at("rsvg-convert", &directory).words("chart.svg -o chart.png").run().expect_success();
    image::open(directory.path().join("chart.png")).unwrap().into_rgba8()
}
