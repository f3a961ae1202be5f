//! Long-running demo tests: the tour, and the sharing workload that verifies that no view is lost.

use std::fs;

use testkit::demo::{Place, report_schema, told};
use testkit::schema::fault;

#[test]
fn the_tour_tells_its_story_with_pictures_and_leaves_nothing_behind() {
    let _shared = testkit::MACHINE.blocking_read();
    let place = Place::new();
    let output = place.tour().output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{}", told(&output));
    let picture = |name: &str| fs::read(place.out().join(name)).unwrap();
    for opened in ["3-bob-opens.jpg", "5-bob-opens-again.jpg", "8-mallory-opens.jpg", "10-bob-offline.jpg"] {
        assert!(picture(opened) == picture("1-photo.jpg"), "{opened} is the photograph, byte for byte");
    }
    for denied in ["4-bob-denied.png", "6-carol-denied.png", "7-mallory-denied.png"] {
        assert!(picture(denied) == picture("2-locked.png"), "{denied} is what everybody sees");
    }
    assert!(picture("9-changed.png") != picture("2-locked.png"));
    let text = String::from_utf8(output.stdout).unwrap();
    let page = fs::read_to_string(place.out().join("index.html")).unwrap();
    let pictures = ["1-photo.jpg", "2-locked.png", "3-bob-opens.jpg", "9-changed.png", "10-bob-offline.jpg"];
    for told in [text, page] {
        let places = pictures.map(|name| told.find(name).unwrap_or_else(|| panic!("{name} is missing in\n{told}")));
        assert!(places.is_sorted(), "{told}");
        assert!(told.contains("all views of this image are spent") && told.contains("header was altered"), "{told}");
    }
    place.assert_nothing_is_left();
}

#[test]
fn readers_who_race_through_failures_overspend_nothing_and_lose_nothing() {
    let _shared = testkit::MACHINE.blocking_read();
    let place = Place::new();
    let output = place.demo(&["--clients", "8", "--requests", "60", "--op", "share"]).output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{}", told(&output));
    let text = String::from_utf8(output.stdout).unwrap();
    let report = place.report();
    assert_eq!(fault(&report_schema(), &report), None);

    let rights = |name: &str| report["rights"][name].as_u64().unwrap();
    for name in ["overspent", "lost", "refused_wrongly", "unanswered", "broken_chains", "revoked", "burnt", "leased"] {
        assert_eq!(rights(name), 0, "{name}: {}", report["rights"]);
    }
    assert_eq!(rights("images"), 12, "two owners, six images each");
    assert_eq!(rights("granted"), rights("left") + rights("spent"));
    assert!(rights("spent") > 0 && rights("refused") > 0, "{}", report["rights"]);
    let count = |name: &str| report["by_operation"][name]["count"].as_u64().unwrap();
    assert_eq!((count("seal"), count("view"), count("refusal")), (12, rights("spent"), rights("refused")));
    assert_eq!(count("seal") + count("view") + count("refusal"), 480);
    assert_eq!(report["verification"]["checked"], 12 + rights("spent"), "every released key has opened its picture");
    assert_eq!(report["failures"][0]["was_coordinator"], true);
    assert!(text.contains("Rights: 12 images, ") && text.contains(" 0 overspent, 0 lost; "), "{text}");
    assert!(fs::read_to_string(place.out().join("report.html")).unwrap().contains("0 overspent, 0 lost"));
    place.assert_nothing_is_left();
}
