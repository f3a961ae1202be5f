//! Interactive menu for choosing lessons.

use anyhow::Result;
use image_cloud_base::cli::format_error;
use image_cloud_base::output::print_result;
use image_cloud_base::terminal::detect_terminals;
use tokio::sync::mpsc::{Receiver, channel};

use super::catalog::{self, LessonSelection};
use super::{LessonArguments, print, run_sequence, save_walkthrough};

/// Runs the lessons that the user selects until they quit. Returns whether all lessons passed.
///
/// # Errors
/// Fails if a lesson's nodes cannot be started.
pub(super) async fn run(arguments: &LessonArguments) -> Result<bool> {
    let mut lines = read_lines();
    let mut all_passed = true;
    print_result("\n");
    print::print_lesson_list();
    loop {
        print_result("\nEnter a lesson number or name, or q to quit: ");
        let Some(line) = lines.recv().await else {
            print_result("\n");
            return Ok(all_passed);
        };
        if matches!(line.trim().to_lowercase().as_str(), "q" | "quit" | "exit") {
            return Ok(all_passed);
        }
        let parsed: Result<Vec<LessonSelection>, String> = line.split_whitespace().map(str::parse).collect();
        match parsed {
            Ok(selection) if selection.is_empty() => {}
            Ok(selection) if catalog::wants_walkthrough(&selection) => save_walkthrough(arguments)?,
            Ok(selection) => {
                let passed = run_sequence(&catalog::selected_lessons(&selection), arguments).await?;
                if !passed {
                    all_passed = false;
                }
            }
            Err(error) => {
                print_result(&format!("{}\n", format_error(error)));
            }
        }
    }
}

/// Streams lines from stdin. The reader thread is detached; otherwise the process could not exit until the user pressed
/// Enter.
fn read_lines() -> Receiver<String> {
    detect_terminals();
    let (sender, lines) = channel(1);
    std::thread::spawn(move || {
        for line in std::io::stdin().lines().map_while(Result::ok) {
            if sender.blocking_send(line).is_err() {
                break;
            }
        }
    });
    lines
}
