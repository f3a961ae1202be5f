//! The flags of a test whose load comes from a *team* of several machines. One machine defines the run with
//! `--machines`, and the others join it with `--assist`.

use std::time::Duration;

use image_cloud_protocol::units::parse::integer_parser;

use super::shape_arguments::parse_time;
use crate::load::load_shape::MachineShare;

#[derive(Clone, Debug, Default, clap::Args, serde::Serialize, serde::Deserialize)]
#[command(about = None, long_about = None, group = clap::ArgGroup::new("team_role").args(["machines", "assist"]))]
#[non_exhaustive]
pub(crate) struct TeamArguments {
    /// With --attach: divide the load among N machines, this one and others that run --assist
    #[arg(long, value_name = "N", requires = "attach", conflicts_with = "keep_running", value_parser = integer_parser::<u32>(1..=64))]
    pub machines: Option<u32>,
    /// With --attach: send a share of the load for the machine that runs --machines
    #[arg(long, requires = "attach")]
    #[serde(skip)]
    pub assist: bool,
    /// With --machines or --assist: a name that tells your machines from others that test the same cluster
    #[arg(long, value_name = "NAME", requires = "team_role", value_parser = parse_team)]
    #[serde(skip)]
    pub team: Option<String>,
    /// With --machines: how long to wait for the other machines [default: 2m]
    #[arg(long, value_name = "TIME", requires = "machines", value_parser = parse_time)]
    pub wait: Option<Duration>,
    /// The ID of the sweep to which the run belongs.
    #[arg(skip)]
    pub(crate) sweep_id: Option<String>,
    /// Tells the other machines to stay for the sweep's next run.
    #[arg(skip)]
    pub(crate) more_runs: bool,
    // The clients that this machine runs.
    #[arg(skip)]
    #[serde(skip)]
    pub(crate) share: Option<MachineShare>,
    /// If another machine or the nodes themselves inject failures, how long they may outlast the load.
    #[arg(skip)]
    #[serde(skip)]
    pub(crate) remote_failure_overhang: Option<Duration>,
}

fn parse_team(text: &str) -> Result<String, String> {
    let has_valid_length = (1..=32).contains(&text.len());
    let has_valid_characters = text.chars().all(|ch| ch.is_ascii_alphanumeric() || "-_".contains(ch));
    if has_valid_length && has_valid_characters {
        Ok(text.to_ascii_lowercase())
    } else {
        Err("expected 1 to 32 letters, digits, - or _".into())
    }
}
