//! Terminal output for the lessons.

use std::path::Path;

use image_cloud_base::output::print_result;

use super::catalog::DemoLesson;
use super::transcript::{LessonStep, LessonStepUpdate, LessonStepVerdict, LessonTranscript};
use crate::console::terminal::{TerminalTextStyle, columns, detect_color_mode, paint};
use crate::format::wrap_text;

/// Maximum line width, for readability on wide terminals.
const MAX_COLUMNS: usize = 80;

/// Prints the lessons with their commands.
pub fn print_lesson_list() {
    print_result("Five guided lessons on a five-node cluster:\n\n");
    for (index, lesson) in DemoLesson::ALL.iter().enumerate() {
        let command = format!("demo lesson {}", lesson.name());
        print_paragraph(&format!("  {}  {command:<23}  ", index + 1), lesson.guarantee());
    }
    print_result(&format!("     {:<23}  run all five, in under a minute\n", "demo lesson all"));
    print_result(&format!("     {:<23}  step through an election in a browser\n", "demo lesson inside"));
}

/// Prints the background needed for the first lesson.
pub fn print_introduction() {
    print_result("\n");
    print_paragraph(
        "",
        "Each lesson starts five nodes on this machine, which use the Raft consensus algorithm. One node is the \
         coordinator (Raft's leader), and the others are followers. The coordinator puts all writes into a single \
         ordered sequence, the log, and replicates it with AppendEntries requests. (Concurrent writes may share a log \
         entry.) A new entry is committed once the coordinator has replicated it to a majority: three of the five \
         nodes, including itself, have it on disk.",
    );
    print_result("\n");
    print_paragraph(
        "",
        "To follow along manually, first stop any other nodes by running `cloud-node down` in the directory where \
         you started them. Then run `cloud-node up -n 5 --no-auto-restart` in an empty directory, and enter the \
         commands from a second terminal in that directory. If a different node is the coordinator, adjust the node \
         IDs.",
    );
}

pub fn print_page_url(address: &str) {
    print_result(&format!("\nOpen this URL in a browser on this machine to start the lesson:\n{address}\n"));
}

pub fn print_walkthrough_path(file: &Path) {
    print_result(&format!("\nOpen this file in a browser (no cluster is needed):\n{}\n", file.display()));
}

/// Prints an update to the current step.
pub fn print_update(transcript: &LessonTranscript, update: LessonStepUpdate) {
    let Some(step) = transcript.steps.last() else { return };
    match update {
        LessonStepUpdate::Started => {
            if transcript.steps.len() == 1 {
                let heading = format!("LESSON {}: {}", transcript.lesson.name(), transcript.lesson.guarantee());
                print_result(&format!("\n{}\n", paint(&heading, TerminalTextStyle::Bold, detect_color_mode())));
            }
            print_step_intro(transcript.steps.len(), step);
        }
        LessonStepUpdate::Observed => {
            // Only the first observation of a step is labeled.
            let label = if step.observations.len() == 1 { "observed" } else { "" };
            if let Some(text) = step.observations.last() {
                print_labeled(label, text);
            }
        }
        LessonStepUpdate::Finished => print_verdict(step),
    }
}

fn print_step_intro(number: usize, step: &LessonStep) {
    print_result(&format!("\n{number}. {}\n", step.title));
    print_paragraph("   ", &step.description);
    print_labeled("expected", step.expected_result);
    for (index, command) in step.manual_commands.iter().enumerate() {
        let label = if index == 0 { "try it" } else { "" };
        // Leave commands unwrapped so that they can be copied.
        print_result(&format!("   {label:<11}{command}\n"));
    }
}

/// Prints a wrapped paragraph with a hanging indent after `prefix`.
fn print_paragraph(prefix: &str, text: &str) {
    print_result(&(wrap_text(prefix, text, columns().min(MAX_COLUMNS)) + "\n"));
}

fn print_labeled(label: &str, text: &str) {
    print_paragraph(&format!("   {label:<11}"), text);
}

fn print_verdict(step: &LessonStep) {
    let (label, style, text) = match &step.verdict {
        Some(LessonStepVerdict::Passed(text)) => ("PASS", TerminalTextStyle::Good, text),
        Some(LessonStepVerdict::Failed(text)) => ("FAIL", TerminalTextStyle::Bad, text),
        None => return,
    };
    // Wrap before adding color, because escape sequences have no display width.
    let lines = wrap_text(&format!("   {label:<11}"), text, columns().min(MAX_COLUMNS));
    let colored_label = paint(label, style, detect_color_mode());
    print_result(&(lines.replacen(label, &colored_label, 1) + "\n"));
}

/// Prints each lesson's verdict and the totals.
pub fn print_summary(completed: &[LessonTranscript]) {
    print_result("\n");
    for transcript in completed {
        let (label, style) =
            if transcript.has_passed() { ("PASS", TerminalTextStyle::Good) } else { ("FAIL", TerminalTextStyle::Bad) };
        print_result(&format!(
            "{}  {:<13}{}\n",
            paint(label, style, detect_color_mode()),
            transcript.lesson.name(),
            transcript.lesson.guarantee()
        ));
    }
    let passed = completed.iter().filter(|transcript| transcript.has_passed()).count();
    print_result(&format!("{passed} of {} lessons passed\n", completed.len()));
    if passed < completed.len() {
        print_paragraph("", "A lesson can time out on a very busy machine. If that happened, run it again.");
    }
}
