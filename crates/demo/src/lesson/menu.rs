//! The menu on a terminal, where the user chooses one lesson after the other.

use anyhow::Result;
use tokio::sync::mpsc::{Receiver, channel};

use super::catalog::{self, Chosen};
use super::{Arguments, give, print, save_inside};
use crate::terminal::print;

/// Gives the lessons that the user chooses until the user leaves. Returns whether all promises were kept.
///
/// # Errors
/// The nodes of a lesson cannot be started.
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

/// The lines of standard input. A thread of its own reads them, and nobody waits for this thread: otherwise the program could not end
/// before the user presses Enter.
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
