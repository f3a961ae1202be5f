//! Interactive shell with line editing, completion, history and a prompt that shows the current leader.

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

const HISTORY_LINES: usize = 1000;

/// How long the prompt waits for a leader lookup. Short enough to be imperceptible.
const LEADER_WAIT: Duration = Duration::from_millis(100);

/// Polling interval for the leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs the interactive read-eval loop.
pub async fn typed(arguments: &Arguments, target: &TargetArguments) -> Result<(), CommandError> {
    let shell = Shell::new(arguments, target);
    // Once a command installs a SIGTERM handler, the default action is gone, so the shell must handle the signal
    // itself.
    tokio::spawn(end_on_sigterm(crate::support::signals::watch(SignalKind::terminate())?));
    let (sender, mut prompt) = watch::channel("client> ".to_owned());
    let poll_now = Arc::new(Notify::new());
    tokio::spawn(follow_leader(target.clone(), sender, poll_now.clone()));
    let mut editor = editor().map_err(no_terminal)?;
    let history = load_history(&mut editor, &arguments.user.keys.store);
    eprintln!("`help` lists the commands, Tab completes them, Ctrl-D ends the shell.");
    // If the lookup times out, show the prompt without the leader.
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
            // Ignore failures to write the history, e.g. on a full disk.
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
        // The command may have changed the leader, so refresh the prompt.
        prompt.mark_unchanged();
        poll_now.notify_one();
        let _ = timeout(LEADER_WAIT, prompt.changed()).await;
    }
}

fn no_terminal(error: ReadlineError) -> CommandError {
    CommandError::new(Exit::Failed, format!("cannot read from the terminal: {error}"))
}

/// Keeps the leader shown in the prompt up to date, even while a command is running.
async fn follow_leader(target: TargetArguments, prompt: watch::Sender<String>, poll_now: Arc<Notify>) {
    let pause = async || {
        let _ = timeout(LEADER_POLL_INTERVAL, poll_now.notified()).await;
    };
    loop {
        // Recreate the client after each error: the nodes may since have been started with TLS.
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
            // Some nodes do not reveal the leader to unauthenticated clients.
            prompt.send_replace(if has_no_leader { "no leader> " } else { "client> " }.to_owned());
        }
        pause().await;
    }
}

/// Runs a line until it completes or the user presses Ctrl-C.
async fn run_until_interrupted(shell: &Shell, line: &str) -> Result<Outcome, CommandError> {
    let mut interrupt = crate::support::signals::watch(SignalKind::interrupt())?;
    let blocked = tokio::spawn(end_if_blocked(crate::support::signals::watch(SignalKind::interrupt())?));
    let running = shell.run(line.as_bytes(), "");
    tokio::pin!(running);
    let outcome = tokio::select! {
        outcome = &mut running => outcome,
        _ = interrupt.recv() => {
            // Move past the `^C` echoed by the terminal.
            eprintln!();
            if crate::support::signals::IS_SERVING.load(Ordering::Relaxed) {
                // `client serve` also received the signal. Give it time to deregister from the cluster.
                let _ = timeout(crate::support::signals::TIME_TO_LEAVE, running).await;
                crate::support::signals::IS_SERVING.store(false, Ordering::Relaxed);
            }
            Outcome::Failed(Exit::Interrupted)
        }
    };
    blocked.abort();
    Ok(outcome)
}

/// Exits on SIGTERM, after giving `client serve` time to deregister from the cluster.
async fn end_on_sigterm(mut terminate: Signal) {
    terminate.recv().await;
    let end = now() + crate::support::signals::TIME_TO_LEAVE;
    while crate::support::signals::IS_SERVING.load(Ordering::Relaxed) && now() < end {
        sleep(LEADER_WAIT).await;
    }
    std::process::exit(Exit::Terminated as i32);
}

/// Exits on the second Ctrl-C. A command that is computing or reading stdin cannot handle the first one until it
/// finishes.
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

/// Loads the shell history and returns its path in the key directory, or `None` if that directory is unavailable.
fn load_history(editor: &mut Editor<Completion, FileHistory>, store: &StoreArguments) -> Option<PathBuf> {
    // Creates the directory with owner-only permissions.
    store.open().ok()?;
    let path = store.directory().ok()?.join("history");
    // The file does not exist until the first line is entered.
    let _ = editor.load_history(&path);
    Some(path)
}
