//! The demo's entry point: parses the command line, and dispatches to a subcommand, a single run or a sweep.
//!
//! [`DemoArguments`] describes one run. The command line also accepts lists, so it is parsed twice: once as typed, and
//! then as the flags of each single run, which validates every combination before anything starts.

mod flags;
mod local_nodes;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::parser::ValueSource;
use clap::{ArgMatches, Command, CommandFactory, FromArgMatches};
use image_cloud_base::cli::{format_error, run_generator, with_generators};
use image_cloud_base::config::{with_build_id, with_tilde_expansion};
use image_cloud_base::logging::filters_from_env;
use image_cloud_base::platform::process::raise_open_file_limit;
use image_cloud_base::thread_scheduling;
use image_cloud_base::time::unix_millis;
use tokio::runtime::Runtime;

use self::flags::{REPEAT, flag};
use crate::cluster::local_cluster::{NODE_ARGUMENT, run_as_node};
use crate::console::interrupt;
use crate::console::progress::ProgressBarVisibility;
use crate::load::verification_workers::ResponseVerifyMode;
use crate::merge::{self, MergeArguments};
use crate::run::options::{DemoArguments, DemoRunOptions, DemoSubcommand};
use crate::run::setup::SetupError;
use crate::sweep::child::WITH_PARENT;
use crate::sweep::plan::{Axis, SweepPlan};
use crate::sweep::{self, Sweep};
use crate::{compare_runs, lesson, run, team, tour};

const EXIT_RUN_NOT_FOUND: u8 = 3;

/// Entry point of the `demo` binary.
pub fn main() -> ExitCode {
    let args: Vec<String> = std::env::args_os().map(|arg| arg.to_string_lossy().into_owned()).collect();
    if args.get(1).is_some_and(|arg| arg == NODE_ARGUMENT) {
        return run_as_node(&args[2..]);
    }
    if let Some(exit_code) = run_generator(command) {
        return exit_code;
    }
    let matches = with_build_id(with_tilde_expansion(command())).get_matches();
    // Log only the demo's warnings and errors. Nodes log to the run directory.
    env_logger::Builder::from_default_env().parse_filters(&filters_from_env("warn")).format_timestamp_millis().init();
    // Even a lesson can exceed the default of 256 on macOS.
    raise_open_file_limit();
    let result = match matches.subcommand() {
        Some((name, subcommand)) => run_subcommand(name, subcommand, &matches),
        None => run_load_test(&matches).map(ExitCode::from),
    };
    result.unwrap_or_else(|error| {
        if let Some(error) = error.downcast_ref::<clap::Error>() {
            error.exit();
        }
        eprintln!("{}", format_error(format_args!("{error:#}")));
        ExitCode::from(error.downcast_ref().map_or(1, SetupError::exit_code))
    })
}

fn command() -> Command {
    with_generators(flags::with_lists(DemoArguments::command()).subcommand(MergeArguments::command()))
}

fn runtime() -> Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.enable_all().on_thread_start(thread_scheduling::set_batch_scheduling);
    builder.build().expect("failed to build the Tokio runtime")
}

fn run_subcommand(name: &str, subcommand: &ArgMatches, matches: &ArgMatches) -> Result<ExitCode> {
    let reject_sweeps = |paths: &[PathBuf]| {
        eprintln!("{}", format_error(paths.iter().find_map(|path| sweep::reject_as_run(path))?));
        Some(ExitCode::from(EXIT_RUN_NOT_FOUND))
    };
    if name == "merge" {
        let arguments = MergeArguments::from_arg_matches(subcommand)?;
        return Ok(reject_sweeps(&arguments.runs).unwrap_or_else(|| merge::run(&arguments)));
    }
    Ok(match DemoSubcommand::from_arg_matches(matches)? {
        DemoSubcommand::Tour(tour) => runtime().block_on(tour::run(tour)),
        DemoSubcommand::Lesson(lesson) => runtime().block_on(lesson::run(lesson)),
        DemoSubcommand::Compare(runs) => {
            reject_sweeps(&[runs.before.clone(), runs.after.clone()]).unwrap_or_else(|| compare_runs::run(&runs))
        }
    })
}

fn run_load_test(matches: &ArgMatches) -> Result<u8> {
    let is_child = matches.get_flag(WITH_PARENT);
    if let Some(warning) = flags::ambiguity_warning(matches) {
        eprintln!("{warning}");
    }
    // Keep the seed short so that it is easy to retype.
    let load_test = plan_load_test(matches, (unix_millis() ^ (u64::from(std::process::id()) << 8)) % 1_000_000)?;
    if let Some(out) = matches.get_one::<PathBuf>("out") {
        sweep::check_not_overwritten(out)?;
    }
    if !is_child
        && !matches.contains_id("attach")
        && let Some(notice) = local_nodes::running_notice()
    {
        eprintln!("{notice}");
    }
    // The client actors run on this thread; their requests run on the runtime's worker threads.
    actix::System::with_tokio_rt(runtime).block_on(async {
        // The child of a sweep stops when its stdin closes.
        let signals = if is_child { interrupt::listen_with_parent() } else { interrupt::listen() };
        let signals = &signals.context("cannot install the Ctrl-C handler")?;
        match load_test {
            LoadTest::Single(options) if options.arguments.conditions.team.machines > Some(1) => {
                team::lead(*options, signals).await
            }
            LoadTest::Single(options) => run::run(*options, signals).await,
            LoadTest::Assist(flags) => {
                team::assist(|plan| resolve([flags.clone(), plan].concat(), 0), matches.get_one("team"), signals).await
            }
            LoadTest::Sweep(sweep) => sweep::run(&sweep, signals).await,
        }
    })
}

#[derive(Debug)]
enum LoadTest {
    Single(Box<DemoRunOptions>),
    Sweep(Box<Sweep>),
    /// The flags that describe this machine. Another machine supplies the rest.
    Assist(Vec<OsString>),
}

/// Validates the command line. Uses `fresh_seed` if no seed is given.
fn plan_load_test(matches: &ArgMatches, fresh_seed: u64) -> Result<LoadTest> {
    let is_given = |id: &str| matches.value_source(id).is_some_and(|source| source != ValueSource::DefaultValue);
    let lists = Axis::ALL.map(|axis| (axis, flags::axis_values(matches, axis)));
    let (swept, fixed): (Vec<_>, Vec<_>) = lists.into_iter().partition(|(_, values)| values.len() > 1);
    let repeats = matches.get_one::<u32>(REPEAT).copied();
    let is_sweep = !swept.is_empty() || repeats.is_some();

    let mut handled = Axis::ALL.map(Axis::name).to_vec();
    if is_given("assist") {
        handled.extend(["assist", "team"]);
    }
    if is_sweep {
        handled.extend(["seed", "out", "exit", "no_progress", "no_page"]);
    }
    let mut flags = flags::given_flags(&DemoArguments::command(), matches, &handled);
    flags.extend(fixed.iter().filter_map(|(axis, values)| Some(flag(axis.name(), values.first()?))));
    if let Some(urls) = matches.get_raw("attach") {
        let urls: Vec<String> = urls.map(|url| url.to_string_lossy().trim_end_matches('/').to_owned()).collect();
        flags.extend(local_nodes::attach_flags(&urls, is_given)?);
    }
    if is_given("assist") {
        return Ok(LoadTest::Assist(flags));
    }
    if !is_sweep {
        return Ok(LoadTest::Single(Box::new(resolve(flags, fresh_seed)?)));
    }

    if is_given("keep_running") {
        return Err(usage_error("--keep-running cannot be used in a sweep; hint: omit it, or start a single run"));
    }
    let mut notes = Vec::new();
    let machines = matches.get_one::<u32>("machines").copied().unwrap_or(1);
    if machines > 1 {
        notes.push(format!("The load comes from {machines} machines."));
    }
    if !is_given("failures") && !is_given("down") {
        if is_given("fail_for") {
            return Err(usage_error("--fail-for requires --failures in a sweep; hint: add --failures scenario"));
        }
        flags.push(flag("failures", "none"));
        notes.push("Failure injection is off in a sweep; turn it on with --failures scenario.".to_owned());
    }
    let given_seed = matches.get_one::<u64>("seed").copied();
    let plan = SweepPlan::new(swept, repeats.unwrap_or(1), given_seed.unwrap_or(fresh_seed)).map_err(usage_error)?;
    let seed_flag = given_seed.is_none().then(|| ["--seed".into(), fresh_seed.to_string().into()]);
    let sweep = Sweep {
        plan,
        flags,
        command: flags::format_command(std::env::args_os().skip(1).chain(seed_flag.into_iter().flatten())),
        notes,
        duration: matches.get_one("duration").copied(),
        has_team: machines > 1,
        out: matches.get_one("out").cloned(),
        bar: if is_given("no_progress") { ProgressBarVisibility::Hidden } else { ProgressBarVisibility::Shown },
    };
    for run in sweep.plan.runs.iter().filter(|run| run.repeat == 1) {
        resolve(sweep.flags_for(run), run.seed)?;
    }
    Ok(LoadTest::Sweep(Box::new(sweep)))
}

/// Parses and validates the flags of a single run.
fn resolve(flags: Vec<OsString>, fresh_seed: u64) -> Result<DemoRunOptions> {
    let command = with_tilde_expansion(DemoArguments::command());
    let matches = command.try_get_matches_from([OsString::from("demo")].into_iter().chain(flags))?;
    let mut arguments = DemoArguments::from_arg_matches(&matches)?;
    // Unless verification is requested, a run without the cluster key checks what it can.
    let has_key = arguments.attach.is_empty()
        || arguments.cluster_key.is_some()
        || local_nodes::has_key_for(arguments.ca.as_deref());
    let verify = arguments.verify;
    if !has_key && matches.value_source("verify") == Some(ValueSource::DefaultValue) {
        arguments.verify = ResponseVerifyMode::None;
    }
    let mut options = DemoRunOptions::resolve(arguments, fresh_seed).map_err(usage_error)?;
    options.arguments.verify = verify;
    Ok(options)
}

fn usage_error(message: impl ToString) -> anyhow::Error {
    SetupError::Usage(message.to_string()).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::options::FailureInjectionMode;

    fn matches(line: &str) -> Result<ArgMatches> {
        Ok(command().try_get_matches_from(["demo"].into_iter().chain(line.split_whitespace()))?)
    }

    fn plan(line: &str) -> Result<LoadTest> {
        plan_load_test(&matches(line)?, 99)
    }

    /// Returns the options of each run.
    fn runs(line: &str) -> Vec<DemoRunOptions> {
        match plan(line).unwrap() {
            LoadTest::Single(options) => vec![*options],
            LoadTest::Assist(_) => Vec::new(),
            LoadTest::Sweep(sweep) => {
                sweep.plan.runs.iter().map(|run| resolve(sweep.flags_for(run), 0).unwrap()).collect()
            }
        }
    }

    #[test]
    fn single_run_keeps_its_flags_and_defaults() {
        let line = "-c 7 --threshold p95<1s --threshold p50<1s --exit --attach h:1,h:2 --attach h:3 --verify none";
        let [DemoRunOptions { arguments, .. }] = &runs(line)[..] else { panic!("expected one run") };
        assert_eq!(
            (arguments.clients, arguments.threshold.len(), arguments.attach.len(), arguments.exit),
            (7, 2, 3, true)
        );
        let plain = &runs("")[0];
        assert_eq!((plain.arguments.clients, plain.failures, plain.seed), (50, FailureInjectionMode::Scenario, 99));
    }

    #[test]
    fn sweep_injects_failures_only_on_request() {
        let all = runs("--clients 1,10,50 --placement load,round-robin --delay 50,50,500 --duration 10s --repeat 3");
        assert_eq!(all.len(), 18);
        assert!(all.iter().all(|run| run.failures == FailureInjectionMode::None));
        assert_eq!((all[2].arguments.clients, &all[2].arguments.conditions.delay[..]), (10, &[50, 50, 500][..]));
        assert_eq!(runs("--repeat 2 --failures random")[1].failures, FailureInjectionMode::Random);
    }

    #[test]
    fn thousands_separator_in_clients_is_not_a_list() {
        let clients = |line| runs(line).iter().map(|run| run.arguments.clients).collect::<Vec<_>>();
        assert_eq!(clients("-c 10,100"), [10, 100]);
        assert_eq!(clients("-c 1 -c 100"), [1, 100]);
        assert_eq!(flags::axis_values(&matches("-c 1,100").unwrap(), Axis::Clients), ["1100"]);
        let warns = |line| flags::ambiguity_warning(&matches(line).unwrap()).is_some();
        assert_eq!(["-c 1,100", "-c 1,000", "-c 10,100", "-c 5"].map(warns), [true, false, false, false]);
    }

    #[test]
    fn every_combination_is_validated() {
        for (line, expected) in [
            ("--nodes 3,5 --delay 50,50,500", "--delay"),
            ("--clients 2,1 --op share", "two clients"),
            ("--rate 10,0", "--rate 0"),
            ("--rate 10,1e1", "lists 10 twice"),
            ("--clients 1,,2", "--clients"),
            ("--placement load,best", "--placement"),
            ("--clients 1,2 --repeat 1000", "2000 runs"),
            ("--clients 1,2 --keep-running", "--keep-running"),
            ("--nodes 1,3 --attach h:1", "--attach"),
            ("--repeat 2 --fail-for 1s", "add --failures scenario"),
            ("--repeat 0", "--repeat"),
            ("--down 0,1,3", "lower --down"),
            ("--attach h:1 --assist --repeat 2", "--repeat"),
        ] {
            let error = plan(line).unwrap_err().to_string();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}
