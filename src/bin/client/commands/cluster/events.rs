//! `client events` and `client explain-election`: the event history and election details.

use std::time::Duration;

use image_cloud_base::terminal::terminal_width;
use image_cloud_base::time::{format_local, format_local_millis};
use image_cloud_client::observe::{ClusterObserver, ClusterPollResult};
use image_cloud_protocol::event::{NodeEvent, NodeEventKind};
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::status::ElectedCoordinator;

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CliExitCode, CommandError};
use crate::support::output::{OutputFormat, json_line, print_line, print_lines};

/// Polling interval of `--follow`.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client events                   Show recent events from all nodes
  client events --follow          Stream new events until Ctrl-C
  client events -o json | jq 'select(.kind == \"elected\")'")]
pub struct EventsArguments {
    /// Stream new events until Ctrl-C
    #[arg(short, long)]
    pub follow: bool,
    /// Show only this node's events
    #[arg(long, value_name = "NODE")]
    pub node: Option<NodeId>,
    /// Output format (JSON prints one event per line)
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client explain-election         Explain the latest election
  client explain-election 7       Explain the election of term 7
  client explain-election -o json

The cluster retains its last 64 elections. Exits with code 3 if the term is not among them.")]
pub struct ExplainElectionArguments {
    /// Election term [default: latest]
    pub term: Option<u64>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

pub async fn show_events(arguments: &EventsArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let cluster = target.open()?;
    let mut observer = ClusterObserver::new(cluster.clone());
    // Once any node has responded, `--follow` keeps polling through outages.
    let mut has_ever_responded = false;
    loop {
        let ClusterPollResult { reports, events, .. } = match arguments.node {
            Some(node) => observer.poll_node(node).await,
            None => observer.poll().await,
        };
        if reports.iter().any(|report| report.result.is_ok()) {
            has_ever_responded = true;
        }
        if !has_ever_responded {
            return Err(cluster.unavailable_error().into());
        }
        if let Some(node) = arguments.node
            && !reports.iter().any(|report| report.node == Some(node))
        {
            return Err(CommandError::new(CliExitCode::NotFound, format!("node {node} not found")));
        }
        for event in &events {
            let line = match arguments.output {
                OutputFormat::Json => json_line(event)?,
                OutputFormat::Table => format_event(event),
            };
            print_line(&line)?;
        }
        if !arguments.follow {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Formats an event: `2026-11-21 12:34:56.789 CET  node 2  term 4  Active      suspects node 1 (no heartbeat)`.
fn format_event(event: &NodeEvent) -> String {
    let time = format_local_millis(event.at_unix_ms);
    format!("{time}  node {:<3} term {:<4} {:<10}  {}", event.node, event.term, event.state, event.what)
}

pub async fn explain_election(
    arguments: &ExplainElectionArguments,
    target: &ClusterConnectionArguments,
) -> Result<(), CommandError> {
    let cluster = target.open()?;
    let elections = cluster.election_details().await?;
    let election = match arguments.term {
        None => elections.last(),
        Some(term) => elections.iter().find(|details| details.result.coordinator.term.0 == term),
    };
    let Some(details) = election else {
        if elections.is_empty() {
            return Err(CommandError::new(
                CliExitCode::NotFound,
                "no elections recorded: the cluster has not started yet",
            ));
        }
        let terms: Vec<String> = elections.iter().map(|details| details.result.coordinator.term.to_string()).collect();
        let for_term = arguments.term.map_or(String::new(), |term| format!(" for term {term}"));
        let message = format!("no election recorded{for_term} (available terms: {})", terms.join(", "));
        return Err(CommandError::new(CliExitCode::NotFound, message));
    };
    if arguments.output == OutputFormat::Json {
        return print_line(&json_line(details)?);
    }
    let text = match terminal_width() {
        Some(columns) => details.to_wrapped_text(usize::from(columns)),
        None => details.to_string(),
    };
    print_lines(text.trim_end())?;
    // The time comes from the winner's event history, so it is omitted if the winner has restarted since.
    let events = ClusterObserver::new(cluster).poll().await.events;
    match election_time(&events, details.result.coordinator) {
        Some(unix_ms) => print_line(&format!("  Time: {}", format_local(unix_ms))),
        None => Ok(()),
    }
}

fn election_time(events: &[NodeEvent], coordinator: ElectedCoordinator) -> Option<u64> {
    for event in events {
        if let NodeEventKind::Elected(elected) = &event.what
            && elected.coordinator == coordinator
        {
            return Some(event.at_unix_ms);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use image_cloud_protocol::id::Term;
    use image_cloud_protocol::status::NodeState;

    use super::*;

    #[test]
    fn event_is_formatted_on_one_line() {
        let what =
            NodeEventKind::StateChanged { from: NodeState::Recovering, to: NodeState::Active, why: "in sync".into() };
        let event =
            NodeEvent { seq: 1, at_unix_ms: 3_723_004, node: NodeId(2), term: Term(4), state: NodeState::Active, what };
        let (time, message) =
            format_event(&event).split_once("  ").map(|(time, message)| (time.to_owned(), message.to_owned())).unwrap();
        assert_eq!(time, format_local_millis(3_723_004));
        assert_eq!(message, "node 2   term 4    Active      Recovering → Active: in sync");
    }

    #[test]
    fn election_time_is_that_of_the_requested_term() {
        let node = NodeId(2);
        let elected = |term: u64, at_unix_ms| {
            let result = serde_json::json!({
                "coordinator": {"term": term, "node": node}, "cause": "first_start", "standings": [], "votes": [],
                "voters": 3, "took_micros": 0,
            });
            let what = NodeEventKind::Elected(serde_json::from_value(result).unwrap());
            NodeEvent { seq: 1, at_unix_ms, node, term: Term(term), state: NodeState::Active, what }
        };
        let events = [elected(4, 1000), elected(5, 2000), elected(7, 3000)];
        let times = [5, 6].map(|term| election_time(&events, ElectedCoordinator { term: Term(term), node }));
        assert_eq!(times, [Some(2000), None]);
    }
}
