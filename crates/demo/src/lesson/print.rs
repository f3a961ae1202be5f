//! Terminal output for the lessons.

use std::path::Path;

use super::catalog::Lesson;
use super::transcript::{News, Notes, Step, Verdict};
use crate::report::text::wrapped;
use crate::terminal::{Style, colour, columns, paint, print};

/// Maximum line width, for readability on wide terminals.
const MAX_COLUMNS: usize = 80;

/// Prints a wrapped paragraph with a hanging indent after `prefix`.
fn paragraph(prefix: &str, text: &str) {
    print(&(wrapped(prefix, text, columns().min(MAX_COLUMNS)) + "\n"));
}

/// Prints the lessons with their commands.
pub fn list() {
    print("Five experiments with a cluster of five nodes, explained step by step:\n\n");
    for (place, lesson) in Lesson::ALL.iter().enumerate() {
        let command = format!("demo lesson {}", lesson.name());
        paragraph(&format!("  {}  {command:<23}  ", place + 1), lesson.promise());
    }
    print(&format!("     {:<23}  one after the other, in less than a minute\n", "demo lesson all"));
    print(&format!("     {:<23}  one election message by message, in a browser\n", "demo lesson inside"));
}

/// Prints the background needed for the first lesson.
pub fn introduction() {
    print("\n");
    paragraph(
        "",
        "Each lesson starts five nodes on this machine. One of them is the coordinator: it puts all changes into one order, the log. (Changes that \
         come together share an entry of it.) The others copy the log. A change is done when a majority of the nodes, three of five, has it on \
         disk. This way to agree is called Raft.",
    );
    print("\n");
    paragraph(
        "",
        "To do the same by hand, stop other nodes with `cloud-node down` where they were started, start five with `cloud-node up -n 5 --no-auto-restart` in \
         an empty directory, and type the commands there in another terminal. Should another node coordinate there, change the numbers accordingly.",
    );
}

pub fn page(address: &str) {
    print(&format!("\nOpen this address in a browser on this machine; the lesson waits for you there:\n{address}\n"));
}

pub fn inside(file: &Path) {
    print(&format!("\nOpen this file in a browser; it needs no cluster:\n{}\n", file.display()));
}

/// Prints an update to the current step.
pub fn tell(notes: &Notes, news: News) {
    let Some(step) = notes.steps.last() else { return };
    match news {
        News::Begun => {
            if notes.steps.len() == 1 {
                let heading = format!("LESSON {}: {}", notes.lesson.name(), notes.lesson.promise());
                print(&format!("\n{}\n", paint(&heading, Style::Bold, colour())));
            }
            print_beginning(notes.steps.len(), step);
        }
        News::Seen => {
            let label = if step.seen.len() == 1 { "seen" } else { "" };
            step.seen.last().into_iter().for_each(|text| print_labelled(label, text));
        }
        News::Judged => print_verdict(step),
    }
}

fn print_beginning(number: usize, step: &Step) {
    print(&format!("\n{number}. {}\n", step.title));
    paragraph("   ", &step.done);
    print_labelled("watch for", step.watch_for);
    for (place, command) in step.by_hand.iter().enumerate() {
        // Leave commands unwrapped so that they can be copied.
        print(&format!("   {:<11}{command}\n", if place == 0 { "by hand" } else { "" }));
    }
}

fn print_labelled(label: &str, text: &str) {
    paragraph(&format!("   {label:<11}"), text);
}

fn print_verdict(step: &Step) {
    let (word, style, text) = match &step.verdict {
        Some(Verdict::Kept(text)) => ("KEPT", Style::Good, text),
        Some(Verdict::Broken(text)) => ("BROKEN", Style::Bad, text),
        None => return,
    };
    // Wrap before adding color, because escape sequences have no display width.
    let lines = wrapped(&format!("   {word:<11}"), text, columns().min(MAX_COLUMNS));
    print(&(lines.replacen(word, &paint(word, style, colour()), 1) + "\n"));
}

/// Prints each lesson's verdict and the totals.
pub fn summary(given: &[Notes]) {
    print("\n");
    for notes in given {
        let (word, style) = if notes.is_kept() { ("kept  ", Style::Good) } else { ("BROKEN", Style::Bad) };
        print(&format!("{}  {:<13}{}\n", paint(word, style, colour()), notes.lesson.name(), notes.lesson.promise()));
    }
    let kept = given.iter().filter(|notes| notes.is_kept()).count();
    print(&format!("{kept} of {} promises kept\n", given.len()));
    if kept < given.len() {
        paragraph("", "On a very busy machine a lesson can run out of time: then give it once more.");
    }
}
