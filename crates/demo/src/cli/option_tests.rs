//! In every mode, each option and each setting changes a run's conditions, or gets a warning or an error.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use serde_json::{Value, json};

use super::tests::matches;
use super::*;
use crate::load::host_info::HostMachineSpecs;
use crate::load::input_images::InputImage;
use crate::record::condition_list::ConditionList;
use crate::run::describe::describe_run;
use crate::team::plan::Plan;

const MODES: [&str; 8] = [
    "",
    "--nodes 3 --rate 9",
    "--op share",
    "--repeat 2",
    "--attach http://h:1",
    "--attach http://h:1 --repeat 2 --op label",
    "--attach http://h:1 --machines 2 --duration 9s --rate 9",
    "--attach http://h:1 --assist",
];

enum Class {
    /// Values that must all lead to different runs.
    Values(&'static [&'static str]),
    /// The parser lists the values, or the option is a flag.
    Listed,
    OutputOnly,
}

fn classify(option: &str) -> Class {
    match option {
        "out" | "exit" | "keep-running" | "no-progress" | "no-page" | "threshold" => Class::OutputOnly,
        "op" | "failures" | "placement" | "election" | "arrivals" | "assist" => Class::Listed,
        "clients" | "requests" | "nodes" | "rate" | "seed" | "repeat" | "machines" => Class::Values(&["4", "5"]),
        "delay" | "workers" | "latency" | "bandwidth" | "simulated-load" => Class::Values(&["999", "1,2,3", "3,2,1"]),
        "duration" | "fail-for" | "warm-up" | "ramp" | "timeout" | "wait" => Class::Values(&["2s", "3s"]),
        "down" => Class::Values(&["1", "2"]),
        "verify" => Class::Values(&["none", "10"]),
        "attach" => Class::Values(&["http://h:2"]),
        "images" | "cluster" | "cluster-key" | "ca" | "admin-token-file" | "team" => Class::Values(&["missing"]),
        _ => panic!("--{option} is not classified"),
    }
}

#[derive(Debug, Default, PartialEq)]
struct Outcome {
    /// The conditions of each run.
    runs: Vec<ConditionList>,
    /// How several machines find each other, which is not a condition of the results.
    meeting: Option<String>,
    warnings: BTreeSet<String>,
    not_reproduced: Vec<String>,
}

static IMAGE: LazyLock<InputImage> = LazyLock::new(|| InputImage {
    name: "a.png".to_owned(),
    format: "png",
    size: (1, 1),
    bytes: Vec::new().into(),
    takes_label: true,
});

fn outcome(line: &str, get: &dyn Fn(&str) -> Option<OsString>) -> Result<Outcome> {
    let variables = Variables { get, cluster: ClusterOptions::default() };
    let specs = match plan_load_test(&matches(line)?, variables, 99)? {
        LoadTest::Single(arguments) => vec![*arguments],
        LoadTest::Sweep(sweep) => sweep.plan.runs.iter().map(|run| sweep.arguments_for(run).unwrap()).collect(),
    };
    let mut outcome = Outcome::default();
    for arguments in specs {
        let machines = arguments.machines.unwrap_or(1);
        if arguments.assist || machines > 1 {
            outcome.meeting =
                Some(format!("{:?}", (arguments.machines, arguments.assist, &arguments.team, arguments.wait)));
        }
        let mut lists = Vec::new();
        for index in 0..machines {
            let share =
                if machines > 1 { Plan::new(&arguments).arguments_for(&arguments, index)? } else { arguments.clone() };
            let plan = share.resolve()?;
            let urls = match &plan.own_nodes {
                Some(own) => vec![String::new(); own.jobs.len()],
                None => share.attach,
            };
            let images = std::slice::from_ref(&*IMAGE);
            let manifest = describe_run(&plan, String::new(), HostMachineSpecs::default(), urls, images);
            lists.push(ConditionList::of(&manifest));
            outcome.warnings.extend(manifest.warnings);
            outcome.not_reproduced = manifest.not_reproduced;
        }
        outcome.runs.push(ConditionList::merge(&Vec::from_iter(&lists)));
    }
    Ok(outcome)
}

/// Returns ways to type an option, no two of which mean the same.
fn variants(argument: &clap::Arg) -> Vec<String> {
    let option = argument.get_long().unwrap();
    let with_value = |value: &str| format!("--{option} {value}");
    match classify(option) {
        Class::OutputOnly => Vec::new(),
        Class::Values(values) => values.iter().map(|value| with_value(value)).chain([String::new()]).collect(),
        Class::Listed if !argument.get_action().takes_values() => vec![with_value(""), String::new()],
        Class::Listed => argument.get_possible_values().iter().map(|value| with_value(value.get_name())).collect(),
    }
}

#[test]
fn every_option_takes_effect_or_is_named_in_every_mode() {
    for argument in command().get_arguments() {
        let warning_start = format!("--{} ", argument.get_long().unwrap());
        for mode in MODES {
            let mut seen = Vec::new();
            for variant in variants(argument) {
                let Ok(outcome) = outcome(&format!("{mode} {variant}"), &|_| None) else {
                    assert!(!variant.is_empty(), "`demo {mode}` should be valid");
                    continue;
                };
                if !outcome.warnings.iter().any(|warning| warning.starts_with(&warning_start)) {
                    let effect = (outcome.runs, outcome.meeting);
                    assert!(!seen.contains(&effect), "`demo {mode} {variant}` silently ignores {warning_start}");
                    seen.push(effect);
                }
            }
        }
    }
}

fn configured(line: &str, text: &str) -> Result<Outcome> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    outcome(line, &|name| (name == "CLOUD_CONFIG").then(|| file.path().into()))
}

#[test]
fn every_setting_takes_effect_or_gets_a_warning() {
    let mut settings =
        Vec::from(["log_level = 'debug'", "election.prefer = [3]", "election.strategy = 'raft'"].map(String::from));
    for (section, defaults) in json!(NodeSettings::default()).as_object().unwrap() {
        for (key, default) in defaults.as_object().unwrap() {
            match default {
                Value::Bool(is_on) => settings.push(format!("{section}.{key} = {}", !is_on)),
                Value::Number(number) => {
                    settings.push(format!("{section}.{key} = {}", number.as_f64().unwrap().floor() + 1.0));
                }
                _ => {}
            }
        }
    }
    let overrides = "--workers 7 --delay 7 --simulated-load 7 --election load --failures random --fail-for 7s";
    for mode in ["--nodes 2", "--repeat 1", "--down 1", overrides] {
        let plain = configured(mode, &toml::to_string(&NodeSettings::default()).unwrap()).unwrap();
        assert!(plain.warnings.is_empty(), "{mode}: {plain:?}");
        for setting in &settings {
            let Ok(changed) = configured(mode, setting) else { continue };
            // The default number of workers depends on this computer, and may equal the configured one.
            let has_effect = changed.runs != plain.runs || setting.starts_with("jobs.workers");
            let is_reported = has_effect && changed.not_reproduced != plain.not_reproduced;
            let repeats_option = mode == overrides && setting == "failures.random = true";
            assert!(is_reported || repeats_option || !changed.warnings.is_empty(), "`demo {mode}` with {setting}");
        }
    }
    assert!(configured("--attach http://h:1 --op label", &settings.join("\n")).unwrap().warnings.is_empty());
}

#[test]
fn conditions_do_not_depend_on_where_a_value_came_from() {
    for (line, setting) in [
        ("--workers 5", "jobs.workers = 5"),
        ("--delay 5,5,5", "jobs.simulated_delay_ms = 5"),
        ("--simulated-load 2", "jobs.simulated_load = 2"),
        ("--failures random", "failures.random = true"),
        ("--election highest-id", "election.prefer = [3, 2, 1]"),
        ("--timeout 30s --simulated-load 0 --delay 0", ""),
    ] {
        let typed = configured(line, "").unwrap();
        assert_eq!(typed.runs, configured("", setting).unwrap().runs, "{line}");
        assert!(typed.not_reproduced.is_empty(), "{line}");
    }
}
