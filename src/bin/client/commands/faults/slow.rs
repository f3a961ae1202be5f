//! `client slow`: injects latency and message loss between nodes.

use std::time::Duration;

use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::network_faults::NetworkLinkFault;
use image_cloud_protocol::units::format;
use image_cloud_protocol::units::parse::parse_duration;

use crate::commands::faults::network_faults::{LinkFaultEditor, PartitionGroups};
use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::output::OutputFormat;

#[derive(Clone, Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("fault").required(true).multiple(true).args(["delay", "loss"]),
    after_help = "\
Examples:
  client slow 1/2 --delay 50ms                     between 1 and 2, both ways
  client slow 1/2/3 --delay 50ms --jitter 10ms     between all three nodes
  client slow 1/2,3 --loss 5%                      between 1 and the other two
  client heal                                      restore all links

Messages between nodes in different groups are delayed (plus or minus the jitter) or dropped with the given \
probability, in both directions. Links within a group and existing cuts are unchanged. A new `slow` replaces a \
link's previous settings. Exits with code 4 if a node could not be updated, leaving some links unchanged."
)]
pub struct SlowNetworkArguments {
    /// Node groups: commas separate nodes, slashes separate groups
    #[arg(value_name = "GROUPS")]
    pub groups: PartitionGroups,
    /// Latency added to each message, up to 10s
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub delay: Option<Duration>,
    /// Maximum random deviation from the delay, up to the delay itself
    #[arg(long, value_name = "TIME", value_parser = parse_duration, requires = "delay")]
    pub jitter: Option<Duration>,
    /// Percentage of messages to drop, e.g. 5%
    #[arg(long, value_name = "PERCENT", value_parser = parse_percentage)]
    pub loss: Option<f64>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

/// Parses `5%` into a probability.
fn parse_percentage(text: &str) -> Result<f64, String> {
    let number = text.strip_suffix('%').and_then(|number| number.parse::<f64>().ok());
    match number {
        Some(number) if (0.0..=100.0).contains(&number) => Ok(number / 100.0),
        _ => Err(format!("\"{text}\" is not a valid percentage: expected 0% to 100%, e.g. 5%")),
    }
}

impl SlowNetworkArguments {
    /// Returns the fault for each selected link. The peer is filled in later, for each link.
    fn fault(&self) -> Result<NetworkLinkFault, CommandError> {
        let to_ms = |time: Option<Duration>| time.map_or(0, |time| time.as_millis() as u64);
        let format_ms = |milliseconds| format::format_duration(Duration::from_millis(milliseconds));
        let delay_ms = to_ms(self.delay);
        let jitter_ms = to_ms(self.jitter);
        if delay_ms > NetworkLinkFault::MAX_DELAY_MS {
            return Err(CommandError::new(
                CliExitCode::Usage,
                format!("--delay must be at most 10s, got {}", format_ms(delay_ms)),
            ));
        }
        if jitter_ms > delay_ms {
            let text = format!("--jitter ({}) must not exceed --delay ({})", format_ms(jitter_ms), format_ms(delay_ms));
            return Err(CommandError::new(CliExitCode::Usage, text));
        }
        let placeholder_peer = NodeId(0);
        Ok(NetworkLinkFault {
            delay_ms,
            jitter_ms,
            loss: self.loss.unwrap_or_default(),
            ..NetworkLinkFault::none(placeholder_peer)
        })
    }
}

pub async fn run(arguments: &SlowNetworkArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let groups = &arguments.groups;
    let fault = arguments.fault()?;
    let cluster = target.open()?;
    let mut editor = LinkFaultEditor::load(&cluster).await?;
    editor.ensure_known(&groups.nodes())?;
    for (from, to) in groups.pairs() {
        editor.faults.slow(from, to, fault);
        editor.faults.slow(to, from, fault);
    }
    editor.apply(&cluster, &groups.nodes(), "the slowdown").await?;
    let message = format!("link faults applied: {groups}; hint: run `client heal` to undo them");
    editor.print_result(&message, arguments.output)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_parses_as_percentage() {
        assert_eq!(parse_percentage("5%"), Ok(0.05));
        assert_eq!(parse_percentage("0%"), Ok(0.0));
        assert_eq!(parse_percentage("100%"), Ok(1.0));
        for text in ["5", "%", "-1%", "101%", "NaN%", "a%", "5 %"] {
            assert!(parse_percentage(text).is_err(), "{text}");
        }
    }

    #[test]
    fn jitter_above_delay_is_usage_error() {
        let build_fault = |delay, jitter| {
            let arguments = SlowNetworkArguments {
                groups: "1/2".parse().unwrap(),
                delay: Some(Duration::from_millis(delay)),
                jitter: Some(Duration::from_millis(jitter)),
                loss: None,
                output: OutputFormat::Table,
            };
            arguments.fault().map(|fault| (fault.delay_ms, fault.jitter_ms)).map_err(|error| error.exit)
        };
        assert_eq!(build_fault(50, 10).unwrap(), (50, 10));
        assert_eq!(build_fault(10, 50).unwrap_err(), CliExitCode::Usage);
        assert_eq!(build_fault(10_001, 0).unwrap_err(), CliExitCode::Usage);
    }
}
