//! `cargo run -p inside`: an election visualizer that steps through a simulated cluster in the browser, message by
//! message.
//!
//! It runs the production election and Raft code. The network, disk and clock are simulated (`crates/sim`), so time can
//! be paused and individual messages can be dropped.

mod describe_messages;
mod lessons;
mod page;
mod record_simulation;
mod simulation_script;

use std::path::PathBuf;
use std::process::ExitCode;

use actix_web::rt::System;
use clap::Parser;
use image_cloud_base::cli::format_error;

/// Step through a simulated election in a browser, message by message
#[derive(Parser)]
#[command(name = "inside", version)]
#[command(after_help = "\
Examples:
  cargo run -p inside                            serve the lessons
  cargo run -p inside -- --write lessons.html    export a standalone HTML file")]
struct ElectionViewerArguments {
    /// Port to listen on; if it is in use, the next free port is chosen
    #[arg(long, default_value_t = 7020)]
    port: u16,
    /// Write the lessons to a standalone HTML file instead of serving them
    #[arg(long, value_name = "FILE")]
    write: Option<PathBuf>,
}

fn main() -> ExitCode {
    image_cloud_base::platform::console::run_main(run)
}

fn run() -> ExitCode {
    let ElectionViewerArguments { port, write } = ElectionViewerArguments::parse();
    let result = match write {
        Some(path) => page::render_standalone()
            .map_err(std::io::Error::from)
            .and_then(|html| std::fs::write(&path, html))
            .map_err(|error| format!("cannot write {}: {error}", path.display())),
        None => System::new().block_on(serve(port)).map_err(|error| format!("cannot serve the page: {error}")),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{}", format_error(&error));
            ExitCode::FAILURE
        }
    }
}

async fn serve(port: u16) -> std::io::Result<()> {
    let page = page::open(port)?;
    println!("{}\nOpen this address in a browser on this machine. Press Ctrl-C to stop.", page.address);
    tokio::signal::ctrl_c().await
}
