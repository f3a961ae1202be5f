//! The `client` CLI, a thin layer over the client library. Each module implements one command or a few related ones: it
//! parses arguments, calls the library and prints the result.
//!
//! To add a command, create a module in `commands` and register it in `args.rs`.

#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod args;
mod commands;
mod shell;
mod support;

use std::process::ExitCode;

use image_cloud_base::cli::{exit_at_thread_limit, run_main};
use image_cloud_base::logging::filters_from_env;
use image_cloud_base::platform::process::SignalKind;
use image_cloud_base::task::spawn;

use args::{ClientCli, ClientSubcommand};
use commands::sharing::subcommand::SharingSubcommand;
use support::exit_codes::{CliExitCode, CommandError};
use support::recipients::warn_about_split_list;
use support::report::Reporter;
use support::signals::{force_exit_after_signal, listen_for_signal};

fn main() -> ExitCode {
    run_main(run)
}

fn run() -> ExitCode {
    env_logger::Builder::new()
        .parse_write_style(&std::env::var("RUST_LOG_STYLE").unwrap_or_default())
        .parse_filters(&filters_from_env("error"))
        .init();
    image_cloud_base::config::secrets::disable_core_dumps();

    // The generators (`completions` and `manpages`) cannot print JSON. With `--json`, skip them so that the parser
    // rejects the flag.
    let wants_json = std::env::args_os().any(|argument| argument == "--json");
    if !wants_json && let Some(exit_code) = image_cloud_base::cli::run_generator(args::build_command) {
        return exit_code;
    }
    let arguments: Vec<_> = std::env::args_os().collect();
    warn_about_split_list(&arguments);
    let cli = match args::parse(arguments) {
        Ok(cli) => cli,
        Err(error) => {
            // Help and version go to stdout with exit code 0, usage errors to stderr with exit code 2.
            let no_prefix = "";
            args::print_parse_error(&error, no_prefix);
            return ExitCode::from(error.exit_code() as u8);
        }
    };

    let format = cli.format;
    let report = move |error: CommandError| error.print("", format);
    exit_at_thread_limit(move |message| drop(report(CommandError::new(CliExitCode::Failure, message))));
    let result = match tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build() {
        Ok(runtime) => runtime.block_on(run_until_interrupted(cli)),
        Err(error) => Err(CommandError::new(CliExitCode::Failure, format!("cannot start the async runtime: {error}"))),
    };
    match result {
        Ok(()) => CliExitCode::Success.into(),
        Err(error) => report(error).exit.into(),
    }
}

async fn run_until_interrupted(cli: ClientCli) -> Result<(), CommandError> {
    let reporter = Reporter { is_json: cli.json };
    if let ClientSubcommand::Shell(arguments) = &cli.command
        && shell::is_interactive()
    {
        // In an interactive shell, Ctrl-C cancels the running command instead of exiting.
        return shell::run_interactive(arguments, &cli.target, reporter).await;
    }

    let mut interrupt = listen_for_signal(SignalKind::Interrupt)?;
    let mut terminate = listen_for_signal(SignalKind::Terminate)?;
    // `client serve` handles signals itself so that it can deregister from the cluster.
    let command_handles_signals = matches!(cli.command, ClientSubcommand::Sharing(SharingSubcommand::Serve(_)));
    // If a command blocks this thread, the `select!` below cannot react to a signal. A task on another thread
    // therefore has its own listeners, and forces the exit.
    spawn(force_exit_after_signal(
        listen_for_signal(SignalKind::Interrupt)?,
        listen_for_signal(SignalKind::Terminate)?,
    ));

    let interrupt_is_success = is_normally_ended_by_ctrl_c(&cli.command);
    let command = async {
        match cli.command {
            ClientSubcommand::Shell(arguments) => shell::run_piped(&arguments, &cli.target, reporter).await,
            command => command.run(&cli.target, reporter).await,
        }
    };
    tokio::select! {
        result = command => result,
        () = interrupt.recv(), if !command_handles_signals => {
            if interrupt_is_success {
                Ok(())
            } else {
                Err(CommandError::silent(CliExitCode::Interrupted))
            }
        }
        () = terminate.recv(), if !command_handles_signals => Err(CommandError::silent(CliExitCode::Terminated)),
    }
}

fn is_normally_ended_by_ctrl_c(command: &ClientSubcommand) -> bool {
    match command {
        ClientSubcommand::Status(status) => status.watch,
        ClientSubcommand::Events(events) => events.follow,
        ClientSubcommand::Watch(_) | ClientSubcommand::Dashboard(_) => true,
        // `client invite NAME` waits for the user to join.
        ClientSubcommand::Invite(invite) => invite.name.is_some(),
        _ => false,
    }
}
