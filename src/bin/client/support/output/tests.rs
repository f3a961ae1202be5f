//! Tests for value tables and for fitting tables to the terminal width.

use super::*;

#[test]
fn values_become_rows() {
    let values = serde_json::json!({"label_bytes": 7, "users": ["a", "b"], "expiry": null});
    let table = values_table(&values, TableLayout::Full).to_string();
    for expected in ["label bytes", "7", "users", "b", "expiry", "-"] {
        assert!(table.contains(expected), "{table}");
    }
}

/// As the terminal narrows, text is abbreviated first, then columns are hidden, and only then are cells wrapped.
#[test]
fn table_shrinks_to_fit_terminal() {
    let table = |layout: TableLayout| {
        let mut table = new_table();
        table.set_header(["ID", "NAME", "NOTE"]);
        table.add_row([layout.id("ab".repeat(32)), "cat.jpg".to_owned(), "x".repeat(30)]);
        table
    };
    let render = |width| fit_table(table, &[2], width).to_string();
    let max_width = |text: &str| text.lines().map(|line| line.chars().count()).max().unwrap();
    let full = render(None);
    assert!(full.contains(&"ab".repeat(32)));
    assert_eq!(render(Some(200)), full);
    let narrow = render(Some(80));
    assert!(narrow.contains("│ abababababab ┆") && narrow.contains("xxx") && max_width(&narrow) <= 80, "{narrow}");
    let narrower = render(Some(40));
    assert!(narrower.contains("cat.jpg") && !narrower.contains("xxx") && max_width(&narrower) <= 40, "{narrower}");
    assert!(max_width(&render(Some(20))) <= 20);
}
