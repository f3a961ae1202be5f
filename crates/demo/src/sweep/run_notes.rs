//! Collects the warnings and notes of a sweep's runs, so that each is shown once:
//!
//! ```text
//! All runs: skipped notes.txt.
//! Runs 2 and 4, e.g.: the last requests completed 1.8 s after sending stopped.
//! ```

use std::collections::{BTreeSet, HashMap};

use image_cloud_protocol::units::format::format_list;

use super::results::SweepResults;
use crate::format::printable;

/// More run numbers than this would push the note itself off its line.
const MAX_LISTED_RUNS: usize = 6;

/// Notes that differ at most in their measurements.
struct SimilarNotes<'a> {
    first: &'a str,
    are_identical: bool,
    runs: BTreeSet<usize>,
}

/// Returns one sentence for each distinct note, in order of first appearance.
pub fn run_notes(results: &SweepResults) -> Vec<String> {
    let mut groups: Vec<SimilarNotes<'_>> = Vec::new();
    let mut index_by_wording = HashMap::new();
    for outcome in &results.outcomes {
        let Some(run) = &outcome.measurements else { continue };
        for note in run.notes.iter().filter(|note| !results.notes.contains(note)) {
            let index = *index_by_wording.entry(wording(note)).or_insert(groups.len());
            if index == groups.len() {
                groups.push(SimilarNotes { first: note, are_identical: true, runs: BTreeSet::new() });
            }
            let group = &mut groups[index];
            group.runs.insert(outcome.planned.number);
            if group.first != note {
                group.are_identical = false;
            }
        }
    }
    groups.iter().map(|group| describe(group, results.outcomes.len())).collect()
}

/// Returns the words of a note without its measurements. A node's number is a name, and so remains.
fn wording(note: &str) -> Vec<&str> {
    let mut words: Vec<&str> = Vec::new();
    for word in note.split_whitespace() {
        let is_number = word.chars().all(|character| character.is_ascii_digit() || character.is_ascii_punctuation());
        let names_node = words.last().is_some_and(|previous| previous.eq_ignore_ascii_case("node"));
        if !is_number || names_node {
            words.push(word);
        }
    }
    words
}

fn describe(notes: &SimilarNotes<'_>, total_runs: usize) -> String {
    let runs = match notes.runs.len() {
        1 => format!("Run {}", format_list(&notes.runs)),
        count if count == total_runs => "All runs".to_owned(),
        count if count <= MAX_LISTED_RUNS => format!("Runs {}", format_list(&notes.runs)),
        count => format!("{count} of the runs"),
    };
    let qualifier = if notes.are_identical { "" } else { ", e.g." };
    let text = printable(notes.first).replace("; hint: ", "; ");
    format!("{runs}{qualifier}: {}.", text.trim_end_matches(['.', ' ']))
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::NodeId;

    use crate::sweep::results::tests::sample_results;
    use crate::sweep::{data, html, text};
    use crate::test_fixtures::sample_report;

    #[test]
    fn every_format_shows_each_note_once_and_marks_an_unplanned_failure() {
        let mut results = sample_results();
        for outcome in &mut results.outcomes {
            let number = outcome.planned.number;
            let run = outcome.measurements.as_mut().unwrap();
            run.notes.push("skipped \x1b<b>.txt".to_owned());
            if number <= 2 {
                run.notes.push(format!("ended {number}.5 s late"));
                run.notes.push(format!("node {number} exited"));
                run.disturbances.failed_nodes.insert(NodeId(2));
            }
        }
        let host = sample_report().host;
        let page = html::render_html(&results, &host);
        assert!(!page.contains("<b>"), "{page}");
        for output in [text::render_summary(&results), data::render_json(&results, &host), page] {
            for note in ["All runs: skipped", "Runs 1 and 2, e.g.: ended 1.5 s", "Run 1: node 1", "Run 2: node 2"] {
                assert_eq!(output.matches(note).count(), 1, "{note} in {output}");
            }
            assert!(output.contains("unplanned failure of node 2") && !output.contains('\x1b'), "{output}");
        }
        assert_eq!(data::render_csv(&results).matches(",unplanned failure,0,").count(), 2);
    }
}
