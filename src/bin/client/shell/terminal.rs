//! The shell at a terminal: it edits, completes and remembers lines, and its prompt says who leads.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use image_cloud_base::time::now;
use image_cloud_client::{ClientError, Cluster};
use rustyline::error::ReadlineError;
use rustyline::history::FileHistory;
use rustyline::{CompletionType, Config, Editor};
use tokio::signal::unix::{Signal, SignalKind};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::completion::Completion;
use super::{Arguments, Outcome, Shell};
use crate::support::exit::{CommandError, Exit};
use crate::support::keystore::StoreArguments;
use crate::support::target::TargetArguments;

/// How many lines the history keeps.
const HISTORY_LINES: usize = 1000;

/// How long a prompt waits for the name of the leader: too short for a person to notice.
const LEADER_WAIT: Duration = Duration::from_millis(100);

/// Polling interval for the leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs the commands that a person types.
pub async fn typed(arguments: &Arguments, target: &TargetArguments) -> Result<(), CommandError> {
    let shell = Shell::new(arguments, target);
    // Commands may listen for SIGTERM. After that the signal no longer ends the program by itself, so the shell must.
    tokio::spawn(end_on_sigterm(crate::support::signals::watch(SignalKind::terminate())?));
    let (sender, mut prompt) = watch::channel("client> ".to_owned());
    let poll_now = Arc::new(Notify::new());
    tokio::spawn(follow_leader(target.clone(), sender, poll_now.clone()));
    let mut editor = editor().map_err(no_terminal)?;
    let history = load_history(&mut editor, &arguments.user.keys.store);
    eprintln!("`help` lists the commands, Tab completes them, Ctrl-D ends the shell.");
    // If the leader is not known in time, the prompt goes without it.
    let _ = timeout(LEADER_WAIT, prompt.changed()).await;
    loop {
        let text = prompt.borrow_and_update().clone();
        let typed = match editor.readline(&text) {
            Ok(typed) => typed,
            Err(ReadlineError::Interrupted) => continue,
            Err(ReadlineError::Eof) => return Ok(()),
            Err(error) => return Err(no_terminal(error)),
        };
        if editor.add_history_entry(&typed).is_ok_and(|is_new| is_new)
            && let Some(path) = &history
        {
            // The shell goes on if the history cannot be written, as on a full disk.
            let _ = editor.append_history(path);
        }
        // Pasted text may have several lines.
        for line in typed.lines() {
            match run_until_interrupted(&shell, line).await? {
                Outcome::End => return Ok(()),
                Outcome::Failed(Exit::Interrupted) => break,
                Outcome::Done | Outcome::Failed(_) => {}
            }
        }
        // The command may have changed who leads, so ask again.
        prompt.mark_unchanged();
        poll_now.notify_one();
        let _ = timeout(LEADER_WAIT, prompt.changed()).await;
    }
}

fn no_terminal(error: ReadlineError) -> CommandError {
    CommandError::new(Exit::Failed, format!("cannot read from the terminal: {error}"))
}

/// Keeps the name of the leader in the prompt up to date, also while a command runs.
async fn follow_leader(target: TargetArguments, prompt: watch::Sender<String>, poll_now: Arc<Notify>) {
    let pause = async || {
        let _ = timeout(LEADER_POLL_INTERVAL, poll_now.notified()).await;
    };
    loop {
        // Open the cluster anew after each error: the nodes may have been started since, with TLS.
        if let Ok(settings) = target.settings()
            && let Ok(cluster) = Cluster::new(settings)
        {
            let error = loop {
                match cluster.coordinator().await {
                    Ok(leadership) => prompt.send_replace(format!("node {} leads> ", leadership.node)),
                    Err(error) => break error,
                };
                pause().await;
            };
            let has_no_leader = matches!(error, ClientError::NoCoordinator | ClientError::NobodyAnswers { .. });
            // Some nodes do not tell callers without a signature who leads.
            prompt.send_replace(if has_no_leader { "no leader> " } else { "client> " }.to_owned());
        }
        pause().await;
    }
}

/// Runs a line until it is done or the user presses Ctrl-C.
async fn run_until_interrupted(shell: &Shell, line: &str) -> Result<Outcome, CommandError> {
    let mut interrupt = crate::support::signals::watch(SignalKind::interrupt())?;
    let blocked = tokio::spawn(end_if_blocked(crate::support::signals::watch(SignalKind::interrupt())?));
    let running = shell.run(line.as_bytes(), "");
    tokio::pin!(running);
    let outcome = tokio::select! {
        outcome = &mut running => outcome,
        _ = interrupt.recv() => {
            // The terminal has written `^C` on this line.
            eprintln!();
            if crate::support::signals::IS_SERVING.load(Ordering::Relaxed) {
                // `client serve` has received the signal, too. Give it time to tell the cluster that it ends.
                let _ = timeout(crate::support::signals::TIME_TO_LEAVE, running).await;
                crate::support::signals::IS_SERVING.store(false, Ordering::Relaxed);
            }
            Outcome::Failed(Exit::Interrupted)
        }
    };
    blocked.abort();
    Ok(outcome)
}

/// Ends the shell on SIGTERM. `client serve` first gets time to tell the cluster that it ends.
async fn end_on_sigterm(mut terminate: Signal) {
    terminate.recv().await;
    let end = now() + crate::support::signals::TIME_TO_LEAVE;
    while crate::support::signals::IS_SERVING.load(Ordering::Relaxed) && now() < end {
        sleep(LEADER_WAIT).await;
    }
    std::process::exit(Exit::Terminated as i32);
}

/// Ends the shell at the second Ctrl-C. A command that computes or reads standard input notices the first one only when it is done.
async fn end_if_blocked(mut interrupt: Signal) {
    interrupt.recv().await;
    sleep(crate::support::signals::TIME_TO_END).await;
    eprintln!("client: the command ends as soon as it can; Ctrl-C again ends the shell");
    interrupt.recv().await;
    std::process::exit(Exit::Interrupted as i32);
}

fn editor() -> rustyline::Result<Editor<Completion, FileHistory>> {
    let config = Config::builder().max_history_size(HISTORY_LINES)?.history_ignore_space(true);
    let mut editor = Editor::with_config(config.completion_type(CompletionType::List).build())?;
    editor.set_helper(Some(Completion));
    Ok(editor)
}

/// Loads the history of earlier shells. Returns its file, which is beside the user's keys; `None` if there is no place for one.
fn load_history(editor: &mut Editor<Completion, FileHistory>, store: &StoreArguments) -> Option<PathBuf> {
    // This makes the directory, with no access for other users.
    store.open().ok()?;
    let path = store.directory().ok()?.join("history");
    // The file is missing until the first line is typed.
    let _ = editor.load_history(&path);
    Some(path)
}
