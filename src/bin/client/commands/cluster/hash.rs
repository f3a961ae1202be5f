//! `client hash` and `client leader`: compare replica state hashes and show the coordinator.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use image_cloud_base::time::now;
use image_cloud_base::units::parse::duration;
use image_cloud_client::{Cluster, NodeReport};
use serde::Serialize;

use crate::support::exit::{CommandError, Exit};
use crate::support::output::{Format, Room, json_line, new_table, print_line, print_table, print_values};
use crate::support::target::TargetArguments;

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client hash
  client hash -o json | jq .equal

Asks every node for a hash of everything that it has applied, until all that answer have applied the same entries. One that is cut off \
from the majority gets none, and has a second to come back. Exit code 0 if the hashes are equal, 6 if they are not, 4 if they cannot be \
compared: fewer than two nodes answer, or one stays behind.")]
pub struct HashArguments {
    /// Maximum time to wait for all nodes to apply the same entries
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = duration)]
    pub timeout: Duration,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: Format,
}

#[derive(Clone, Debug, clap::Args)]
#[command(before_help = "\
Examples:
  client leader
  client leader -o json")]
pub struct LeaderArguments {
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: Format,
}

#[derive(Serialize)]
struct Comparison {
    /// `null` if the replicas cannot be compared.
    equal: Option<bool>,
    nodes: Vec<Row>,
}

#[derive(Serialize)]
struct Row {
    address: String,
    commit: Option<u64>,
    hash: Option<String>,
    /// Why the node is unreachable or not receiving new entries.
    problem: Option<String>,
}

impl Row {
    async fn ask(cluster: &Cluster, report: &NodeReport) -> Row {
        let address = report.address.clone();
        match cluster.state_hash(report).await {
            Ok(found) => {
                let without_quorum_ms = report.result.as_ref().ok().and_then(|status| status.without_quorum_ms);
                let problem = without_quorum_ms
                    .map(|without_quorum_ms| format!("no quorum for {:.1} s", without_quorum_ms as f64 / 1000.0));
                Row { address, commit: Some(found.commit), hash: Some(found.hash), problem }
            }
            Err(problem) => Row { address, commit: None, hash: None, problem: Some(problem) },
        }
    }
}

/// How long to wait for a node without quorum, which may have just reconnected.
const CUT_OFF_PATIENCE: Duration = Duration::from_secs(1);

/// Whether all connected nodes have applied the same entries. Nodes without quorum are ignored after
/// [`CUT_OFF_PATIENCE`].
fn have_caught_up(rows: &[Row], waited: Duration) -> bool {
    let is_cut_off = |row: &Row| row.commit.is_some() && row.problem.is_some();
    let mut commits = rows.iter().filter(|row| row.problem.is_none()).map(|row| row.commit);
    let first = commits.next();
    commits.all(|commit| Some(commit) == first) && (waited >= CUT_OFF_PATIENCE || !rows.iter().any(is_cut_off))
}

pub async fn hash(arguments: &HashArguments, target: &TargetArguments) -> Result<(), CommandError> {
    let cluster = target.open(None)?;
    let start = now();
    let nodes = loop {
        let reports = cluster.status().await;
        let rows = join_all(reports.iter().map(|report| Row::ask(&cluster, report))).await;
        let waited = now().since(start);
        if have_caught_up(&rows, waited) || waited > arguments.timeout {
            break rows;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    if arguments.output == Format::Table
        && nodes.iter().all(|row| row.hash.is_none())
        && let Some(refusal) = cluster.refusal()
    {
        return Err(refusal.into());
    }
    let verdict = Verdict::of(&nodes);
    let comparison = Comparison { equal: verdict.is_equal(), nodes };
    match arguments.output {
        Format::Json => print_line(&json_line(&comparison)?)?,
        Format::Table => {
            let table = |room: Room| {
                let mut table = new_table();
                table.set_header(["NODE", "COMMIT", "HASH"]);
                for row in &comparison.nodes {
                    let commit = row.commit.map_or_else(|| "-".to_owned(), |commit| commit.to_string());
                    let hash = row.hash.as_ref().map(|hash| room.id(hash));
                    let hash = hash.or_else(|| row.problem.clone()).unwrap_or_default();
                    table.add_row([row.address.clone(), commit, hash]);
                }
                table
            };
            print_table(table, &[])?;
            if let Some(result) = verdict.in_words() {
                let (answer, all) =
                    (comparison.nodes.iter().filter(|row| row.hash.is_some()).count(), comparison.nodes.len());
                let of_how_many =
                    if answer < all { format!(", {answer} of {all} nodes answer") } else { String::new() };
                print_line(&format!("{result}{of_how_many}"))?;
            }
        }
    }
    match verdict {
        Verdict::Equal => Ok(()),
        Verdict::Different => Err(CommandError::new(Exit::Damaged, "the replicas are not equal")),
        Verdict::Behind => Err(CommandError::new(Exit::Unavailable, who_is_behind(&comparison.nodes))),
        Verdict::TooFew => Err(CommandError::new(Exit::Unavailable, "fewer than two nodes answer")),
    }
}

fn who_is_behind(rows: &[Row]) -> String {
    let most = rows.iter().filter_map(|row| row.commit).max().unwrap_or_default();
    let behind = rows.iter().filter_map(|row| {
        let commit = row.commit.filter(|commit| *commit < most)?;
        let why = row.problem.as_ref().map_or_else(String::new, |problem| format!(" ({problem})"));
        Some(format!("{} has applied {commit} of {most} entries{why}", row.address))
    });
    format!("{}: `client status` shows more", behind.collect::<Vec<_>>().join(", "))
}

/// The result of comparing replica hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Equal,
    /// Two nodes applied the same entries but reached different states.
    Different,
    /// No divergence was found, but some nodes have not applied all entries yet.
    Behind,
    TooFew,
}

impl Verdict {
    fn of(rows: &[Row]) -> Verdict {
        let mut hashes = BTreeMap::new();
        let answered = || rows.iter().filter_map(|row| row.commit.zip(row.hash.as_ref()));
        for (commit, hash) in answered() {
            if hashes.insert(commit, hash).is_some_and(|other| other != hash) {
                return Verdict::Different;
            }
        }
        match (answered().count(), hashes.len()) {
            (0 | 1, _) => Verdict::TooFew,
            (_, 1) => Verdict::Equal,
            _ => Verdict::Behind,
        }
    }

    const fn is_equal(self) -> Option<bool> {
        match self {
            Verdict::Equal => Some(true),
            Verdict::Different => Some(false),
            Verdict::Behind | Verdict::TooFew => None,
        }
    }

    /// The summary line below the table. [`Verdict::TooFew`] is reported only as an error.
    const fn in_words(self) -> Option<&'static str> {
        match self {
            Verdict::Equal => Some("equal"),
            Verdict::Different => Some("not equal"),
            Verdict::Behind => Some("not comparable: one is behind"),
            Verdict::TooFew => None,
        }
    }
}

pub async fn leader(arguments: &LeaderArguments, target: &TargetArguments) -> Result<(), CommandError> {
    let leadership = target.open(None)?.coordinator().await?;
    match arguments.output {
        Format::Table => print_line(&format!("node {} in term {}", leadership.node, leadership.term)),
        Format::Json => print_values(&leadership, Format::Json),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A partitioned node gets one second to catch up. An unreachable node is not awaited.
    #[test]
    fn a_reconnected_node_gets_time_to_catch_up() {
        let row = |commit: Option<u64>, problem: Option<&str>| Row {
            address: String::new(),
            commit,
            hash: None,
            problem: problem.map(str::to_owned),
        };
        let healing = [row(Some(5), None), row(Some(5), None), row(Some(3), Some("no quorum for 3.0 s"))];
        assert!(!have_caught_up(&healing, Duration::ZERO) && have_caught_up(&healing, CUT_OFF_PATIENCE));
        assert!(have_caught_up(&[row(Some(5), None), row(None, Some("silent"))], Duration::ZERO));
        assert!(!have_caught_up(&[row(Some(5), None), row(Some(4), None)], CUT_OFF_PATIENCE));
    }

    /// A lagging replica does not count as divergence.
    #[test]
    fn only_replicas_with_the_same_entries_are_compared() {
        let verdict = |nodes: &[Option<(u64, &str)>]| {
            let row = |found: &Option<(u64, &str)>| Row {
                address: String::new(),
                commit: found.map(|(commit, _)| commit),
                hash: found.map(|(_, hash)| hash.to_owned()),
                problem: None,
            };
            Verdict::of(&nodes.iter().map(row).collect::<Vec<_>>())
        };
        assert_eq!(verdict(&[Some((5, "a")), None, Some((5, "a"))]), Verdict::Equal);
        assert_eq!(verdict(&[Some((5, "a")), Some((5, "a")), Some((4, "b"))]), Verdict::Behind);
        assert_eq!(verdict(&[Some((5, "a")), Some((4, "b")), Some((5, "c"))]), Verdict::Different);
        assert_eq!(verdict(&[Some((5, "a")), None, None]), Verdict::TooFew);
    }
}
