//! Interactive menu for choosing lessons.

use anyhow::Result;
use tokio::sync::mpsc::{Receiver, channel};

use super::catalog::{self, Chosen};
use super::{Arguments, give, print, save_inside};
use crate::terminal::print;

/// Runs the lessons that the user selects until they quit. Returns whether all lessons passed.
///
/// # Errors
/// Fails if a lesson's nodes cannot be started.
pub(super) async fn serve(arguments: &Arguments) -> Result<bool> {
    let mut lines = read_lines();
    let mut are_kept = true;
    print("\n");
    print::list();
    loop {
        print("\nWhich lesson? Its number or name, or q to leave: ");
        let Some(line) = lines.recv().await else {
            print("\n");
            return Ok(are_kept);
        };
        if matches!(line.trim().to_lowercase().as_str(), "q" | "quit" | "exit") {
            return Ok(are_kept);
        }
        match line.split_whitespace().map(str::parse).collect::<Result<Vec<Chosen>, String>>() {
            Ok(chosen) if chosen.is_empty() => {}
            Ok(chosen) if catalog::wants_inside(&chosen) => save_inside(arguments)?,
            Ok(chosen) => are_kept &= give(&catalog::lessons(&chosen), arguments).await?,
            Err(why) => {
                print(&format!("{why}\n"));
            }
        }
    }
}

/// Streams lines from stdin. The reader thread is detached; otherwise the process could not exit until the user pressed
/// Enter.
fn read_lines() -> Receiver<String> {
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
