//! The demo's entry point. Runs the phases in order: setup, load, report, and random failures until Ctrl-C.

use std::process::ExitCode;

use anyhow::{Context, Result};
use image_cloud_base::protocol::event::Event;
use image_cloud_base::time::unix_millis;
use image_cloud_base::{config, scheduling};
use image_cloud_client::web::dashboard::told_of;

use crate::cluster::{NODE_ARGUMENT, run_as_node};
use crate::images::Picture;
use crate::load::{LoadResult, load};
use crate::options::{Arguments, Command, Options};
use crate::record::Record;
use crate::report::{PictureRow, Report, ReportInputs, Run, summary, text};
use crate::setup::{Prepared, Refusal, prepare};
use crate::share::reconcile::RightsProof;
use crate::statistics::Statistics;
use crate::threshold::Metric;
use crate::{compare, failure_impact, interrupt, keep_running, lesson, outages, run_directory, terminal, tour};

const THRESHOLD_MISSED: u8 = 99;

/// Entry point of the `demo` binary.
pub fn main() -> ExitCode {
    let words: Vec<String> = std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
    if words.get(1).is_some_and(|word| word == NODE_ARGUMENT) {
        return run_as_node(&words[2..]);
    }
    let arguments: Arguments = config::parse_arguments();
    // Log only the demo's warnings and errors. Nodes log to the run directory.
    env_logger::Builder::from_env(env_logger::Env::default().default_filter_or("warn"))
        .format_timestamp_millis()
        .init();
    // Keep the seed short so that it is easy to retype.
    let fresh_seed = (unix_millis() ^ (u64::from(std::process::id()) << 8)) % 1_000_000;
    let runtime = || {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder
            .enable_all()
            .on_thread_start(scheduling::bulk)
            .build()
            .expect("a tokio runtime needs only threads, which the process can make at its start")
    };
    match arguments.command {
        Some(Command::Tour(tour)) => return runtime().block_on(tour::run(tour)),
        Some(Command::Lesson(lesson)) => return runtime().block_on(lesson::run(lesson)),
        Some(Command::Compare(runs)) => return compare::run(&runs),
        None => {}
    }
    let result = Options::resolve(arguments, fresh_seed)
        .map_err(|error| Refusal::Usage(error.to_string()).into())
        // The client actors run on this thread; their requests run on the runtime's worker threads.
        .and_then(|options| actix::System::with_tokio_rt(runtime).block_on(run(options)));
    match result {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            eprintln!("demo: {error:#}");
            ExitCode::from(error.downcast_ref().map_or(1, Refusal::exit_code))
        }
    }
}

async fn run(options: Options) -> Result<u8> {
    let signals = interrupt::listen().context("cannot listen to Ctrl-C")?;
    let mut prepared = match signals.run_until_interrupted(prepare(options)).await {
        Ok(prepared) => prepared?,
        Err(signal) => return Ok(signal.exit_code()),
    };
    let loaded = load(&mut prepared, &signals).await?;
    let (cut_short_by, all_back) = (loaded.cut_short_by, loaded.all_back);
    let Results { report, statistics, records, events } = evaluate(&prepared, loaded);
    prepared.progress.end();
    let story = [vec!["The run has ended.".to_owned()], report.story.clone()].concat();
    prepared.answers.end(told_of(story, &prepared.directory));
    // Show a short summary on a terminal and the full report when output is redirected.
    terminal::print(&match terminal::is_watched() {
        true => summary::last_screen(&report, all_back || cut_short_by.is_some(), terminal::colour()),
        false => text::body(&report),
    });
    // Print before writing the files, so that the user still gets the results if the disk is full.
    run_directory::write(&prepared.directory, &report, &statistics, &records, &events)?;
    if prepared.options.arguments.out.is_none() {
        run_directory::update_latest_link(&report.run.id);
    }
    if let Some(signal) = cut_short_by {
        return Ok(signal.exit_code());
    }
    let arguments = &prepared.options.arguments;
    if arguments.keep_running || (terminal::is_watched() && !arguments.exit) {
        let running_on = keep_running::keep_running(&prepared, report.run.started_unix_ms);
        if signals.run_until_interrupted(running_on).await.is_err() {
            terminal::print("\nstopping\n");
        }
    }
    Ok(exit_code(arguments, &report, all_back))
}

/// The report and the raw data for the other output files.
struct Results {
    report: Report,
    statistics: Statistics,
    records: Vec<Record>,
    events: Vec<Event>,
}

fn evaluate(prepared: &Prepared, loaded: LoadResult) -> Results {
    let Prepared { options, run, host, directory, pictures, observer, own, .. } = prepared;
    let LoadResult { records, verification, start_unix_ms, demo_process, notes, cut_short_by, rights, writes, .. } =
        loaded;
    let statistics = Statistics::of(&records);
    let mut events = observer.events();
    let failures = outages::failures(&events, &observer.silences(), &records, start_unix_ms);
    let around = ReportInputs {
        host: host.clone(),
        run: Run { started_unix_ms: start_unix_ms, partial: cut_short_by.is_some(), ..run.clone() },
        planned: options.arguments.total(),
        pictures: pictures.iter().map(picture_row).collect(),
        verification,
        thresholds: options.arguments.threshold.clone(),
        elections: outages::elections(&events, start_unix_ms),
        periods: failure_impact::periods(&failures, &records, &writes),
        failures,
        nodes: observer.rows(),
        demo_process,
        rights,
        notes,
        files: run_directory::FILES.iter().map(|name| directory.join(name).display().to_string()).collect(),
    };
    let report = Report::of(&statistics, around);
    // Drop an attached cluster's earlier events. For a local cluster, keep the first election, which precedes the load.
    if own.is_none() {
        events.retain(|event| event.at_unix_ms >= start_unix_ms);
    }
    Results { report, statistics, records, events }
}

fn picture_row(picture: &Picture) -> PictureRow {
    PictureRow {
        name: picture.name.clone(),
        format: picture.format,
        width: picture.size.0,
        height: picture.size.1,
        bytes: picture.bytes.len() as u64,
        answers: 0,
        mean_answer_bytes: None,
    }
}

fn exit_code(arguments: &Arguments, report: &Report, all_back: bool) -> u8 {
    if !report.keeps_thresholds() {
        return THRESHOLD_MISSED;
    }
    // A success rate threshold overrides the default of zero failures. Incorrect responses are never tolerated.
    let tolerates_failures = arguments.threshold.iter().any(|threshold| threshold.metric == Metric::SuccessRate);
    let is_complete = report.totals.failed == 0 || tolerates_failures;
    let rights_hold = report.rights.as_ref().is_none_or(RightsProof::hold);
    u8::from(!(rights_hold && is_complete && report.totals.wrong == 0 && all_back))
}
