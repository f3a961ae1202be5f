//! `client`: the command line of the client library. Each file has one command, or a few that belong together. It parses arguments, calls
//! the library once and prints the result.
//!
//! A new command gets its file here, and its place in `args.rs`.

mod args;
mod commands;
mod shell;
mod support;

use std::process::ExitCode;

use tokio::signal::unix::SignalKind;

use args::{Cli, Command};
use support::exit::{CommandError, Exit};
use support::signals::{end_if_blocked, watch};

fn main() -> ExitCode {
    env_logger::Builder::from_env(env_logger::Env::default().default_filter_or("error")).init();
    image_cloud_base::config::secrets::leave_no_core_dump();
    let cli = match args::parse(std::env::args_os()) {
        Ok(cli) => cli,
        Err(error) => {
            // Help and version go to stdout with code 0, wrong usage to stderr with code 2. A closed pipe is no error.
            let _ = error.print();
            return ExitCode::from(error.exit_code() as u8);
        }
    };
    let format = cli.format;
    let result = match tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build() {
        Ok(runtime) => runtime.block_on(until_interrupted(cli)),
        Err(error) => Err(CommandError::new(Exit::Failed, format!("cannot start: {error}"))),
    };
    match result {
        Ok(()) => Exit::Done.into(),
        Err(error) => {
            if let Some(line) = error.line(format) {
                eprintln!("{line}");
            }
            error.exit.into()
        }
    }
}

async fn until_interrupted(cli: Cli) -> Result<(), CommandError> {
    if let Command::Shell(arguments) = &cli.command
        && shell::is_typed()
    {
        // At a terminal Ctrl-C ends the running command, not the shell.
        return shell::typed(arguments, &cli.target).await;
    }
    let (mut interrupt, mut terminate) = (watch(SignalKind::interrupt())?, watch(SignalKind::terminate())?);
    // `client serve` handles signals itself: it tells the cluster that it ends.
    let handles_signals = matches!(cli.command, Command::Serve(_));
    tokio::spawn(end_if_blocked(watch(SignalKind::interrupt())?, watch(SignalKind::terminate())?));
    let runs_until_interrupted = match &cli.command {
        Command::Status(status) => status.watch,
        Command::Events(events) => events.follow,
        Command::Watch(_) | Command::Dashboard(_) => true,
        Command::Invite(invite) => invite.name.is_some(),
        _ => false,
    };
    let command = async {
        match cli.command {
            Command::Shell(arguments) => shell::piped(&arguments, &cli.target).await,
            command => command.run(&cli.target).await,
        }
    };
    tokio::select! {
        result = command => result,
        _ = interrupt.recv(), if !handles_signals => match runs_until_interrupted {
            true => Ok(()),
            false => Err(CommandError::quiet(Exit::Interrupted)),
        },
        _ = terminate.recv(), if !handles_signals => Err(CommandError::quiet(Exit::Terminated)),
    }
}
