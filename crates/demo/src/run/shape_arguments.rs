//! The flags that shape the load over time.

use std::time::Duration;

use clap::ValueEnum;
use image_cloud_protocol::units::parse::parse_duration;

use crate::load::load_shape::{LoadShape, MachineShare};

#[derive(Clone, Debug, Default, clap::Args, serde::Serialize, serde::Deserialize)]
#[command(about = None, long_about = None)]
#[non_exhaustive]
pub(crate) struct ShapeArguments {
    /// First send requests for this long without measuring them, e.g. 5s
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub warm_up: Option<Duration>,
    /// Raise the number of clients, or the --rate, linearly from zero for this long; starts with the warm-up
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub ramp: Option<Duration>,
    /// With --rate: spacing of the requests [default: uniform]
    #[arg(long, value_enum, requires = "rate")]
    pub arrivals: Option<Arrivals>,
    /// Time after which a request fails, including its retries [default: 30s]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub timeout: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub(crate) enum Arrivals {
    /// Equal intervals
    Uniform,
    /// Random intervals, as from many independent users; reproducible with --seed
    Poisson,
}

pub(super) fn parse_time(text: &str) -> Result<Duration, String> {
    let range = Duration::from_millis(1)..=Duration::from_secs(24 * 3600);
    let time = parse_duration(text)?;
    if range.contains(&time) { Ok(time) } else { Err("expected 1ms to 24h".into()) }
}

impl ShapeArguments {
    /// Returns the shape of the measured load.
    pub(super) fn shape(&self, seed: u64, share: Option<MachineShare>) -> LoadShape {
        LoadShape {
            ramp: self.ramp.unwrap_or_default(),
            // The ramp starts with the warm-up, so the measured load starts this far into the ramp.
            warm_up_length: self.warm_up.unwrap_or_default(),
            poisson_seed: (self.arrivals == Some(Arrivals::Poisson)).then_some(seed),
            share,
        }
    }
}
