//! Tests for value tables and for fitting tables to the terminal width.

use super::*;

#[test]
fn values_become_rows() {
    let values = serde_json::json!({"label_bytes": 7, "users": ["a", "b"], "expiry": null});
    let table = table_of_values(&values, Room::Enough).to_string();
    for part in ["label bytes", "7", "users", "b", "expiry", "-"] {
        assert!(table.contains(part), "{table}");
    }
}

/// As the terminal narrows, text is abbreviated first, then columns are hidden, and only then are cells wrapped.
#[test]
fn a_table_fits_its_terminal() {
    let table = |room: Room| {
        let mut table = new_table();
        table.set_header(["ID", "NAME", "NOTE"]);
        table.add_row([room.id("ab".repeat(32)), "cat.jpg".to_owned(), "x".repeat(30)]);
        table
    };
    let fitted = |width| fitting(table, &[2], width).to_string();
    let widest = |text: &str| text.lines().map(|line| line.chars().count()).max().unwrap();
    let whole = fitted(None);
    assert!(whole.contains(&"ab".repeat(32)));
    assert_eq!(fitted(Some(200)), whole);
    let narrow = fitted(Some(80));
    assert!(narrow.contains("│ abababababab ┆") && narrow.contains("xxx") && widest(&narrow) <= 80, "{narrow}");
    let narrower = fitted(Some(40));
    assert!(narrower.contains("cat.jpg") && !narrower.contains("xxx") && widest(&narrower) <= 40, "{narrower}");
    assert!(widest(&fitted(Some(20))) <= 20);
}
