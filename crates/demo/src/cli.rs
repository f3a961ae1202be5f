//! The demo's entry point: parses the command line, and dispatches to a subcommand, a single run or a sweep.
//!
//! A *sweep* performs one run for each combination of listed values, e.g. `--clients 1,10,50`, each in a child process.
//! With `--machines`, this process leads a run, and *assistants* (`--assist`) on other machines send part of the load.

#[cfg(test)]
mod effect_tests;
mod flags;
mod help;
mod local_nodes;
#[cfg(test)]
mod name_tests;
#[cfg(test)]
mod option_tests;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::parser::ValueSource;
use clap::{ArgMatches, Command, CommandFactory, FromArgMatches};
use image_cloud_base::cli::{
    exit_with_parser_message, print_error, print_warning, run_generator, with_generators, with_headings,
    with_short_help,
};
use image_cloud_base::config::{with_build_id, with_tilde_expansion};
use image_cloud_base::logging::filters_from_env;
use image_cloud_base::output::{QueuedStderr, wait_for_diagnostics};
use image_cloud_base::platform::process::raise_open_file_limit;
use image_cloud_base::task::reserve_blocking_thread;
use image_cloud_base::time::unix_millis;
use image_cloud_base::{diagnostic, exit_code, thread_scheduling};
use image_cloud_client::selection::ClusterOptions;
use tokio::runtime::Runtime;

use self::flags::REPEAT;
use crate::cluster::local_cluster::{NODE_ARGUMENT, run_node_process};
use crate::cluster::node_settings::NodeSettings;
use crate::cluster::print_failure::print_failure;
use crate::console::interrupt;
use crate::load::host_info::host_info;
use crate::merge::{self, MergeArguments};
use crate::record::earlier_run;
use crate::record::output_lock::OutputLock;
use crate::run::arguments::{DemoArguments, DemoSubcommand};
use crate::run::resolve::conflicts;
use crate::run::setup::SetupError;
use crate::sweep::axis::Axis;
use crate::sweep::plan::SweepPlan;
use crate::sweep::{self, Sweep};
use crate::{lesson, run, team, tour};

/// The most threads for requests, and for blocking work. With the verification workers, that makes 64 threads, which
/// leaves three quarters of a lab server's `ulimit -u 256` to the nodes.
const MAX_POOL_THREADS: usize = 16;

/// Entry point of the `demo` binary.
pub fn main() -> ExitCode {
    let args = Vec::from_iter(std::env::args_os());
    // The demo starts its nodes by running its own binary with a hidden argument.
    if args.get(1).is_some_and(|arg| arg == NODE_ARGUMENT) {
        return run_node_process(&args[2..]);
    }
    // The generators are the subcommands `completions` and `manpages`.
    if let Some(exit_code) = run_generator(command) {
        return exit_code;
    }

    let parser = with_short_help(command(), &args, &help::short_help());
    let parser = with_build_id(with_tilde_expansion(parser));
    let matches = parser.try_get_matches().unwrap_or_else(|error| exit_with_parser_message(&error));
    init_logging();
    // Every subcommand needs this: even `demo lesson` can exceed the default of 256 open files on macOS.
    raise_open_file_limit();
    let result = match matches.subcommand() {
        Some((name, subcommand)) => run_subcommand(name, subcommand, &matches),
        None => run_load_test(&matches).map(ExitCode::from),
    };
    match result {
        Ok(exit_code) => exit_code,
        Err(error) => report_error(&error),
    }
}

/// Logs only the demo's warnings and errors by default. Nodes log to the run directory.
fn init_logging() {
    env_logger::Builder::new()
        .parse_write_style(&std::env::var("RUST_LOG_STYLE").unwrap_or_default())
        .parse_filters(&filters_from_env("warn"))
        .format_timestamp_millis()
        .target(env_logger::Target::Pipe(Box::new(QueuedStderr)))
        .init();
}

/// Prints an error, and returns its exit code.
fn report_error(error: &anyhow::Error) -> ExitCode {
    if let Some(error) = error.downcast_ref::<clap::Error>() {
        exit_with_parser_message(error);
    }
    print_failure(error);
    wait_for_diagnostics();
    match error.downcast_ref::<SetupError>() {
        Some(error) => ExitCode::from(error.exit_code()),
        None => ExitCode::FAILURE,
    }
}

fn command() -> Command {
    let command = DemoArguments::command().after_help(format!("{}\n\n{}", help::EXAMPLES, help::EXIT_CODES));
    let command = with_headings(flags::with_lists(command), help::HEADINGS);
    with_generators(command.subcommand(MergeArguments::command()))
}

fn build_runtime() -> Runtime {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.enable_all().on_thread_start(thread_scheduling::set_batch_scheduling);
    builder.worker_threads(cores.min(MAX_POOL_THREADS)).max_blocking_threads(MAX_POOL_THREADS);
    let runtime = builder.build().expect("failed to build the Tokio runtime");
    runtime.block_on(async { reserve_blocking_thread() });
    runtime
}

fn run_subcommand(name: &str, subcommand: &ArgMatches, matches: &ArgMatches) -> Result<ExitCode> {
    // `merge` is not a variant of `DemoSubcommand`; `command` adds it separately.
    if name == "merge" {
        let arguments = MergeArguments::from_arg_matches(subcommand)?;
        if let Some(exit_code) = reject_sweeps(&arguments.runs) {
            return Ok(exit_code);
        }
        return Ok(merge::run(&arguments));
    }
    Ok(match DemoSubcommand::from_arg_matches(matches)? {
        DemoSubcommand::Tour(tour) => {
            let _lock = lock_output(tour.out.as_ref())?;
            build_runtime().block_on(tour::run(tour))
        }
        DemoSubcommand::Lesson(lesson) => {
            let _lock = lock_output(lesson.out.as_ref())?;
            build_runtime().block_on(lesson::run(lesson))
        }
        DemoSubcommand::Compare(runs) => {
            let _lock = lock_output(runs.out.as_ref())?;
            ExitCode::from(sweep::comparison::run(&runs)?)
        }
    })
}

/// Prints an error for the first path that holds a sweep instead of a run, and returns the exit code. Returns `None` if
/// no path holds a sweep.
fn reject_sweeps(paths: &[PathBuf]) -> Option<ExitCode> {
    let error = paths.iter().find_map(|path| sweep::not_a_run_error(path))?;
    print_error(error);
    Some(ExitCode::from(exit_code::NOT_FOUND))
}

/// Performs a single run or a sweep, and returns the exit code.
fn run_load_test(matches: &ArgMatches) -> Result<u8> {
    // The child of a sweep gets its options from its parent instead of the command line.
    if let Some(arguments) = sweep::child::inherited_arguments()? {
        let _lock = lock_output(arguments.out.as_ref())?;
        return execute(LoadTest::Single(Box::new(arguments)), StartedBy::Sweep);
    }
    let variables = Variables { get: &|name| std::env::var_os(name), cluster: ClusterOptions::from_env() };
    let load_test = plan_load_test(matches, variables, generate_seed())?;
    // A single run prints its own warnings.
    if let LoadTest::Sweep(sweep) = &load_test {
        for warning in &sweep.warnings {
            print_warning(warning);
        }
    }

    let _lock = match matches.get_one::<PathBuf>("out") {
        Some(out) => claim_output(out, &load_test)?,
        None => None,
    };
    if !matches.contains_id("attach")
        && let Some(notice) = local_nodes::running_notice()
    {
        diagnostic!("{notice}");
    }
    execute(load_test, StartedBy::User)
}

/// Checks that the load test may write to `out`, and returns the lock to hold while it does.
fn claim_output(out: &PathBuf, load_test: &LoadTest) -> Result<Option<OutputLock>> {
    // An assistant creates a subdirectory for each run, so it neither locks nor overwrites `out` itself.
    if let LoadTest::Single(arguments) = load_test
        && arguments.assist
    {
        sweep::check_not_overwritten(out)?;
        return Ok(None);
    }

    let lock = lock_output(Some(out))?;
    sweep::check_not_overwritten(out)?;
    if matches!(load_test, LoadTest::Single(_)) {
        earlier_run::check_replaceable(out).map_err(usage_error)?;
    }
    Ok(lock)
}

/// Derives a seed from the time and the process ID. It has at most six digits, so that it is easy to retype.
fn generate_seed() -> u64 {
    let process_bits = u64::from(std::process::id()) << 8;
    (unix_millis() ^ process_bits) % 1_000_000
}

fn lock_output(out: Option<&PathBuf>) -> Result<Option<OutputLock>> {
    let Some(out) = out else { return Ok(None) };
    let lock = OutputLock::acquire(out).map_err(usage_error)?;
    Ok(Some(lock))
}

/// Who started this process.
enum StartedBy {
    User,
    Sweep,
}

fn execute(load_test: LoadTest, started_by: StartedBy) -> Result<u8> {
    // The client actors run on this thread; their requests run on the runtime's worker threads.
    actix::System::with_tokio_rt(build_runtime).block_on(async {
        let signals = match started_by {
            StartedBy::User => interrupt::listen(),
            // The child of a sweep also stops when its stdin closes.
            StartedBy::Sweep => interrupt::listen_with_parent(),
        };
        let signals = &signals.context("cannot install the Ctrl-C handler")?;
        match load_test {
            LoadTest::Single(arguments) => {
                if arguments.assist {
                    team::assist(&arguments, signals).await
                } else if arguments.machines.unwrap_or(1) > 1 {
                    team::lead(&arguments, signals).await
                } else {
                    run::run(&arguments, signals).await
                }
            }
            LoadTest::Sweep(sweep) => sweep::run(&sweep, signals).await,
        }
    })
}

#[derive(Debug)]
enum LoadTest {
    Single(Box<DemoArguments>),
    Sweep(Box<Sweep>),
}

/// The environment variables.
struct Variables<'a> {
    get: &'a dyn Fn(&str) -> Option<OsString>,
    /// What they say about the cluster to attach to.
    cluster: ClusterOptions,
}

/// Completes the parsed options with the configuration or the attached cluster.
fn complete_arguments(matches: &ArgMatches, variables: Variables<'_>) -> Result<DemoArguments> {
    let mut arguments = DemoArguments::from_arg_matches(matches)?;
    // Verifying responses fully needs the cluster key. A missing key is an error only if the user asked for `--verify`.
    arguments.is_key_optional = !is_on_command_line(matches, "verify");
    conflicts::check_assistant(&arguments, |id| is_on_command_line(matches, id))?;
    if is_on_command_line(matches, "attach") {
        local_nodes::complete_attach(&mut arguments, variables.cluster)?;
        return Ok(arguments);
    }

    // The demo has no `--config` flag, so errors must name the environment variable instead.
    let (configured, configuration_warnings) = NodeSettings::load(variables.get)
        .map_err(|error| usage_error(error.to_string().replace("--config", "CLOUD_CONFIG")))?;
    Ok(DemoArguments { configured, configuration_warnings, ..arguments })
}

/// Returns whether `id` is an option that the user typed on the command line.
fn is_on_command_line(matches: &ArgMatches, id: &str) -> bool {
    let is_known_option = matches.try_contains_id(id).is_ok();
    is_known_option && matches.value_source(id) == Some(ValueSource::CommandLine)
}

/// Validates the command line. Uses `fresh_seed` if no seed is given.
fn plan_load_test(matches: &ArgMatches, variables: Variables<'_>, fresh_seed: u64) -> Result<LoadTest> {
    let mut arguments = complete_arguments(matches, variables)?;
    let seed = arguments.seed.unwrap_or(fresh_seed);
    arguments.seed = Some(seed);
    // Record the command that repeats the run. It includes the seed, except for an assistant, which receives its seed.
    arguments.command = flags::command_line_options(&command(), matches);
    if !arguments.assist {
        arguments.command = arguments.command.with("seed", seed);
    }

    // An axis is an option that accepts a list of values to sweep over.
    let lists = Axis::ALL.map(|axis| (axis, axis.values(matches)));
    let swept: Vec<_> = lists.into_iter().filter(|(_, values)| values.len() > 1).collect();
    let repeats = matches.get_one::<u32>(REPEAT).copied();
    if swept.is_empty() && repeats.is_none() {
        // This only validates the run. It is resolved again when it starts.
        arguments.resolve()?;
        return Ok(LoadTest::Single(Box::new(arguments)));
    }
    let plan = SweepPlan::new(swept, repeats.unwrap_or(1), seed).map_err(usage_error)?;
    let sweep = Sweep::new(arguments, plan, host_info().cores)?;
    Ok(LoadTest::Sweep(Box::new(sweep)))
}

fn usage_error(message: impl ToString) -> anyhow::Error {
    SetupError::Usage(message.to_string()).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::arguments::FailureInjectionMode;
    use crate::run::resolve::RunPlan;

    fn no_variables() -> Variables<'static> {
        Variables { get: &|_| None, cluster: ClusterOptions::default() }
    }

    pub(super) fn matches(line: &str) -> Result<ArgMatches> {
        let parser = command().mut_args(|argument| argument.env(None));
        Ok(parser.try_get_matches_from(["demo"].into_iter().chain(line.split_whitespace()))?)
    }

    fn plan(line: &str) -> Result<LoadTest> {
        plan_load_test(&matches(line)?, no_variables(), 99)
    }

    /// Returns the options of each run.
    fn runs(line: &str) -> Vec<RunPlan> {
        match plan(line).unwrap() {
            LoadTest::Single(arguments) => vec![arguments.resolve().unwrap()],
            LoadTest::Sweep(sweep) => {
                sweep.plan.runs.iter().map(|run| sweep.arguments_for(run).unwrap().resolve().unwrap()).collect()
            }
        }
    }

    #[test]
    fn help_has_description_usage_examples_and_exit_codes_in_order() {
        let help = command().try_get_matches_from(["demo", "--help"]).unwrap_err().to_string();
        let positions = ["Stress a cluster", "\nUsage: ", "\nExamples:\n  demo ", "\n  99        a threshold failed"]
            .map(|section| help.find(section).unwrap_or_else(|| panic!("{section:?} is missing in\n{help}")));
        assert!(positions[0] == 0 && positions.is_sorted(), "{help}");
    }

    #[test]
    fn usage_in_an_error_lists_only_the_typed_options() {
        let error = matches("--warm-up 1s --no-page --exit=1").unwrap_err().to_string();
        assert!(error.contains("Usage: demo --warm-up <TIME> --no-page --exit\n"), "{error}");
    }

    #[test]
    fn single_run_keeps_its_flags_and_defaults() {
        let line = "-c 7 --threshold p95<1s --threshold p50<1s --exit --attach h:1,h:2 --attach h:3 --verify none";
        let [RunPlan { arguments, .. }] = &runs(line)[..] else { panic!("expected one run") };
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
        assert_eq!((all[2].arguments.clients, &all[2].arguments.delay[..]), (10, &[50, 50, 500][..]));
        assert_eq!(runs("--repeat 2 --failures random")[1].failures, FailureInjectionMode::Random);
    }

    #[test]
    fn fail_for_applies_to_the_listed_modes_that_have_failures() {
        use FailureInjectionMode as Mode;
        let all = runs("--failures none,scenario,random --fail-for 1s");
        let modes: Vec<_> = all.iter().map(|run| (run.failures, run.arguments.fail_for.is_some())).collect();
        assert_eq!(modes, [(Mode::None, false), (Mode::Scenario, true), (Mode::Random, true)]);
    }

    #[test]
    fn recorded_command_repeats_each_run() {
        for line in [
            "",
            "-c7 -d 2s --delay 1,2,3 --out a",
            "--nodes 1,3 -r 2,3.5 --repeat 2",
            "--election load,raft -c 1 -c 100",
            "--failures none,scenario,random --fail-for 1s",
            "--attach h:1,h:2 --images=-a --verify none",
        ] {
            let specs = match plan(line).unwrap() {
                LoadTest::Single(arguments) => vec![*arguments],
                LoadTest::Sweep(sweep) => sweep.plan.runs.iter().map(|run| sweep.arguments_for(run).unwrap()).collect(),
            };
            for mut arguments in specs {
                let command = arguments.command.to_string().replace(['\'', '"'], "");
                let LoadTest::Single(again) =
                    plan_load_test(&matches(&command[4..]).unwrap(), no_variables(), 5).unwrap()
                else {
                    panic!("{command}")
                };
                arguments.more_runs = false;
                let facts = |arguments: &DemoArguments| {
                    (arguments.shared_options(), arguments.attach.clone(), arguments.images.clone())
                };
                assert_eq!((facts(&again), &again.out), (facts(&arguments), &None), "{command}");
            }
        }
    }

    #[test]
    fn nodes_keep_their_size_in_a_sweep() {
        let workers =
            |run: RunPlan| run.arguments.node_jobs(&Default::default(), run.arguments.nodes, 64, 1)[0].workers;
        let workers: Vec<u32> = runs("--nodes 1,2,7").into_iter().map(workers).collect();
        assert_eq!(workers, [workers[0]; 3]);
    }

    #[test]
    fn election_rules_become_settings_unless_the_timings_are_configured() {
        let Ok(LoadTest::Sweep(sweep)) = plan("--election load,highest-id,raft --simulated-load 2,0,1") else {
            panic!()
        };
        let own = |arguments: &DemoArguments| arguments.resolve().unwrap().own_nodes.unwrap();
        let [load, highest, mut raft] = [0, 1, 2].map(|index| sweep.arguments_for(&sweep.plan.runs[index]).unwrap());
        assert_eq!(
            (load.resolve().unwrap().failures, own(&load).jobs[2].simulated_load),
            (FailureInjectionMode::Scenario, 1.0)
        );
        assert_eq!(own(&highest).changed_settings["election.prefer"], serde_json::json!([3, 2, 1]));
        assert!(own(&raft).election_note.unwrap().contains("35 ms heartbeat and timeouts of 150 to 300 ms"));
        raft.configured.election.raft_heartbeat_ms = 90;
        assert!(own(&raft).election_note.unwrap().contains("90 ms heartbeat and timeouts of 1600 to 2400 ms"));
    }

    #[test]
    fn comma_separates_the_values_of_every_numeric_list() {
        for axis in [Axis::CLIENTS, Axis::RATE] {
            for (first, second) in [("1", "99"), ("1", "100"), ("2", "500"), ("10", "100"), ("100", "1000")] {
                let line = format!("--{} {first},{second}", axis.name);
                assert_eq!(axis.values(&matches(&line).unwrap()), [first, second], "{line}");
                assert_eq!(runs(&line).len(), 2, "{line}");
            }
        }
        assert_eq!(Axis::CLIENTS.values(&matches("-c 1 -c 1_000").unwrap()), ["1", "1000"]);
        for line in ["-c 1,000", "-c 1,050"] {
            assert!(matches(line).unwrap_err().to_string().contains("a comma separates"), "{line}");
        }
    }

    /// Each case has options that stay, options that cause an error, its hint, and the options after following it.
    #[test]
    fn following_a_hint_gives_a_valid_command() {
        for (kept, wrong, hint, corrected) in [
            ("--attach h:1 --machines 2", "--latency 5 --bandwidth 5", "omit --latency and --bandwidth", ""),
            ("--attach h:1 --machines 2", "--election raft", "omit --election", ""),
            ("--attach h:1 --assist", "--keep-running", "omit --keep-running", ""),
            ("--attach h:1 --op share", "--down 1", "omit --down", ""),
            ("--attach h:1 --down 1 -d 5s", "--fail-for 1s", "omit --fail-for", ""),
            ("--attach h:1 --down 1", "--requests 5", "use a --duration instead of --requests", "-d 9m54s"),
            ("--attach h:1 --fail-for 1s", "--failures random", "set --failures to scenario", "--failures scenario"),
            ("--repeat 2 --fail-for 1s", "--failures none", "set --failures to scenario", "--failures scenario"),
            ("--repeat 2 --fail-for 1s", "", "add --failures scenario", "--failures scenario"),
            ("--attach h:1", "--failures none,random", "use --failures none,scenario", "--failures none,scenario"),
            ("--op share", "--duration 5s", "replace --duration with --requests", "--requests 5"),
            ("--op share", "--requests 1000000", "lower --clients or --requests", "--requests 5"),
        ] {
            let error = plan(&format!("{kept} {wrong}")).unwrap_err().to_string();
            assert!(error.split_once("; hint: ").unwrap().1.contains(hint), "{kept} {wrong}: {error}");
            plan(&format!("{kept} {corrected}")).unwrap();
        }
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
            ("--failures none,none", "lists none twice"),
            ("--failures none,scenario --down 1", "--down cannot be used"),
            ("--repeat 0", "--repeat"),
            ("--election raft --attach h:1", "--election cannot be used with --attach; hint"),
            ("--simulated-load 1 --attach h:1", "client load"),
            ("--simulated-load 1,2", "has 2 values"),
            ("--simulated-load nan", "0 to 1000"),
            ("--attach h:1 --assist --warm-up 1s", "cannot be used with --warm-up"),
            ("--down 0,1,3", "lower --down"),
            ("--attach h:1 --assist --repeat 2", "--repeat"),
        ] {
            let error = plan(line).unwrap_err().to_string();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}
