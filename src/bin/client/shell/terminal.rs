//! Interactive shell with line editing, completion, history and a prompt that shows the current leader.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use image_cloud_base::cli::ShellSyntax;
use image_cloud_base::diagnostic;
use image_cloud_base::platform::process::{Signal, SignalKind};
use image_cloud_base::task::spawn;
use image_cloud_base::time::now;
use image_cloud_client::{ClientError, Cluster};
use rustyline::error::ReadlineError;
use rustyline::history::FileHistory;
use rustyline::{CompletionType, Config, Editor};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::completion::ShellCompleter;
use super::{Shell, ShellArguments, ShellLineOutcome};
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::keystore::KeyStorePathArguments;
use crate::support::report::{Reporter, warn};
use crate::support::signals::{EXIT_TIMEOUT, IS_SERVING, SERVE_EXIT_TIMEOUT, listen_for_signal};

const MAX_HISTORY_LINES: usize = 1000;

/// How long the prompt waits for a leader lookup. Short enough to be imperceptible.
const LEADER_LOOKUP_TIMEOUT: Duration = Duration::from_millis(100);

/// Polling interval for the leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How often a terminating shell checks whether `client serve` has deregistered.
const SERVE_EXIT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs the interactive read-eval loop.
pub async fn run_interactive(
    arguments: &ShellArguments,
    target: &ClusterConnectionArguments,
    reporter: Reporter,
) -> Result<(), CommandError> {
    let shell = Shell::new(arguments, target, reporter);
    // Once a command installs a SIGTERM handler, the default action is gone, so the shell must handle the signal
    // itself.
    spawn(exit_on_sigterm(listen_for_signal(SignalKind::Terminate)?));

    let (prompt_sender, mut prompt) = watch::channel("client> ".to_owned());
    let poll_now = Arc::new(Notify::new());
    spawn(watch_leader(target.clone(), prompt_sender, poll_now.clone()));

    let mut editor = new_editor().map_err(terminal_error)?;
    let history_path = load_history(&mut editor, &arguments.user.keys.store);
    diagnostic!("Type `help` to list commands, Tab to complete, Ctrl-D to exit.");
    // If the lookup times out, show the prompt without the leader.
    let _ = timeout(LEADER_LOOKUP_TIMEOUT, prompt.changed()).await;
    loop {
        let text = prompt.borrow_and_update().clone();
        let input = match editor.readline(&text) {
            Ok(input) => input,
            Err(ReadlineError::Interrupted) => continue,
            Err(ReadlineError::Eof) => return Ok(()),
            Err(error) => return Err(terminal_error(error)),
        };
        let was_added = editor.add_history_entry(&input).unwrap_or(false);
        if was_added && let Some(path) = &history_path {
            // Ignore failures to write the history, e.g. on a full disk.
            let _ = editor.append_history(path);
        }

        // Pasted text may have several lines.
        for line in input.lines() {
            match run_until_interrupted(&shell, line).await? {
                ShellLineOutcome::Quit => return Ok(()),
                ShellLineOutcome::Failed(CliExitCode::Interrupted) => break,
                ShellLineOutcome::Done | ShellLineOutcome::Failed(_) => {}
            }
        }

        // The command may have changed the leader, so refresh the prompt.
        prompt.mark_unchanged();
        poll_now.notify_one();
        let _ = timeout(LEADER_LOOKUP_TIMEOUT, prompt.changed()).await;
    }
}

fn terminal_error(error: ReadlineError) -> CommandError {
    CommandError::new(CliExitCode::Failure, format!("cannot read from the terminal: {error}"))
}

/// Keeps the leader shown in the prompt up to date, even while a command is running.
async fn watch_leader(target: ClusterConnectionArguments, prompt: watch::Sender<String>, poll_now: Arc<Notify>) {
    loop {
        // Recreate the client after each error: the nodes may since have been started with TLS.
        if let Ok(settings) = target.settings()
            && let Ok(cluster) = Cluster::new(settings)
        {
            let error = show_leader_until_error(&cluster, &prompt, &poll_now).await;
            let has_no_leader = matches!(error, ClientError::NoCoordinator | ClientError::NobodyAnswers { .. });
            // After any other error there may still be a leader: some nodes hide it from unauthenticated clients.
            let text = if has_no_leader { "no leader> " } else { "client> " };
            prompt.send_replace(text.to_owned());
        }
        wait_for_next_poll(&poll_now).await;
    }
}

async fn show_leader_until_error(cluster: &Cluster, prompt: &watch::Sender<String>, poll_now: &Notify) -> ClientError {
    loop {
        let leadership = match cluster.coordinator().await {
            Ok(leadership) => leadership,
            Err(error) => return error,
        };
        prompt.send_replace(format!("node {} (leader)> ", leadership.node));
        wait_for_next_poll(poll_now).await;
    }
}

async fn wait_for_next_poll(poll_now: &Notify) {
    let _ = timeout(LEADER_POLL_INTERVAL, poll_now.notified()).await;
}

/// Runs a line until it completes or the user presses Ctrl-C.
async fn run_until_interrupted(shell: &Shell, line: &str) -> Result<ShellLineOutcome, CommandError> {
    let mut interrupt = listen_for_signal(SignalKind::Interrupt)?;
    let watchdog = spawn(exit_on_second_interrupt(listen_for_signal(SignalKind::Interrupt)?));
    let no_error_prefix = "";
    let running = shell.run(line.as_bytes(), no_error_prefix);
    tokio::pin!(running);
    let outcome = tokio::select! {
        outcome = &mut running => outcome,
        () = interrupt.recv() => {
            // Move past the `^C` echoed by the terminal.
            diagnostic!("");
            if IS_SERVING.load(Ordering::Relaxed) {
                // `client serve` also received the signal. Give it time to deregister from the cluster.
                let _ = timeout(SERVE_EXIT_TIMEOUT, running).await;
                IS_SERVING.store(false, Ordering::Relaxed);
            }
            ShellLineOutcome::Failed(CliExitCode::Interrupted)
        }
    };
    watchdog.abort();
    Ok(outcome)
}

/// Exits on SIGTERM, after giving `client serve` time to deregister from the cluster.
async fn exit_on_sigterm(mut terminate: Signal) {
    terminate.recv().await;
    let deadline = now() + SERVE_EXIT_TIMEOUT;
    while IS_SERVING.load(Ordering::Relaxed) && now() < deadline {
        sleep(SERVE_EXIT_POLL_INTERVAL).await;
    }
    std::process::exit(CliExitCode::Terminated as i32);
}

/// Exits on the second Ctrl-C. A command that is computing or reading stdin cannot handle the first one until it
/// finishes.
async fn exit_on_second_interrupt(mut interrupt: Signal) {
    interrupt.recv().await;
    sleep(EXIT_TIMEOUT).await;
    warn("waiting for the command to stop; hint: press Ctrl-C again to exit the shell");
    interrupt.recv().await;
    std::process::exit(CliExitCode::Interrupted as i32);
}

fn new_editor() -> rustyline::Result<Editor<ShellCompleter, FileHistory>> {
    let config = Config::builder().max_history_size(MAX_HISTORY_LINES)?.history_ignore_space(true);
    let mut editor = Editor::with_config(config.completion_type(CompletionType::List).build())?;
    editor.set_helper(Some(ShellCompleter(ShellSyntax::NATIVE)));
    Ok(editor)
}

/// Loads the shell history and returns its path in the key directory, or `None` if that directory is unavailable.
fn load_history(editor: &mut Editor<ShellCompleter, FileHistory>, store: &KeyStorePathArguments) -> Option<PathBuf> {
    // Opening the key store creates its directory, with owner-only permissions.
    store.open().ok()?;
    let path = store.directory().ok()?.join("history");
    // The file does not exist until the first line is entered.
    let _ = editor.load_history(&path);
    Some(path)
}
