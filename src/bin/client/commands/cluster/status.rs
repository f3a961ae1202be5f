//! `client status`: shows the state of all nodes, including unreachable ones.

mod buckets;

use std::io;
use std::time::Duration;

use comfy_table::{Cell, CellAlignment, Color};
use image_cloud_base::cli::split_hints;
use image_cloud_base::protocol::network_faults;
use image_cloud_base::protocol::status::{ElectedCoordinator, NodeState, NodeStatus};
use image_cloud_base::terminal::{accepts_escape_codes, escape_for, terminal_width};
use image_cloud_base::units::parse::parse_duration;
use image_cloud_client::observe::{ClusterOverview, NodeOverview};

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::CommandError;
use crate::support::output::{OutputFormat, TableLayout, fit_table, json_line, new_table, print_unescaped};

/// ANSI sequence that clears the screen and moves the cursor to the top left.
const CLEAR_SCREEN: &str = "\u{1b}[2J\u{1b}[H";

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client status
  client status --watch
  client status -o json | jq '.nodes[] | select(.answers)'

LAG is the number of committed entries that a node has not applied yet. For an unreachable node, STATE, LOAD and \
LAST SEEN are the last values observed by its peers. Cut, slow and lossy links are listed below the table, as are \
the parts of any LOAD that includes CPU starvation, simulated load or added load. Exits with code 4 if no node responds.")]
pub struct StatusArguments {
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub output: OutputFormat,
    /// Refresh continuously until Ctrl-C
    #[arg(short, long)]
    pub watch: bool,
    /// Refresh interval
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = parse_duration, requires = "watch")]
    pub every: Duration,
}

#[derive(serde::Serialize)]
struct StatusOutput<'a> {
    #[serde(flatten)]
    overview: &'a ClusterOverview,
    #[serde(skip_serializing_if = "buckets::NodesByBucket::is_empty")]
    buckets: &'a buckets::NodesByBucket,
}

pub async fn run(arguments: &StatusArguments, target: &ClusterConnectionArguments) -> Result<(), CommandError> {
    let cluster = target.open(None)?;
    loop {
        let mut overview = ClusterOverview::from_reports(&cluster.status().await);
        if overview.is_coordinator_unreachable() {
            // The coordinator timed out. The other nodes may have elected a new one in the meantime.
            overview = ClusterOverview::from_reports(&cluster.status().await);
        }
        if arguments.output == OutputFormat::Table
            && !overview.nodes.iter().any(|row| row.answers)
            && let Some(rejection) = cluster.non_retryable_error()
        {
            return Err(rejection.into());
        }
        let buckets = buckets::query(&cluster, &overview).await;
        let should_clear =
            arguments.watch && arguments.output == OutputFormat::Table && accepts_escape_codes(&io::stdout());
        let text = match arguments.output {
            OutputFormat::Json => {
                overview.remove_former_members();
                json_line(&StatusOutput { overview: &overview, buckets: &buckets })?
            }
            OutputFormat::Table => render(&overview, terminal_width()) + buckets::describe(&buckets).as_str(),
        };
        print_unescaped(format!("{}{text}\n", if should_clear { CLEAR_SCREEN } else { "" }).as_bytes())?;
        if !arguments.watch {
            return match overview.nodes.iter().any(|row| row.answers) {
                true => Ok(()),
                false => Err(cluster.unavailable_error().into()),
            };
        }
        tokio::time::sleep(arguments.every.max(Duration::from_millis(50))).await;
    }
}

/// Renders the heading, table and footer, fitting the table to `width` if possible.
fn render(overview: &ClusterOverview, width: Option<u16>) -> String {
    let rows = || overview.nodes.iter().filter(|row| !overview.is_former_member(row));
    let table = |layout| {
        let mut table = new_table();
        table.set_header([
            "NODE",
            "ADDRESS",
            "STATE",
            "ROLE",
            "TERM",
            "LOAD",
            "QUEUE",
            "DONE",
            "COMMIT",
            "LAG",
            "LAST SEEN",
        ]);
        for row in rows() {
            table.add_row(node_row(row, overview.coordinator, layout));
        }
        for column in table.column_iter_mut().skip(4) {
            column.set_cell_alignment(CellAlignment::Right);
        }
        table
    };
    let [term, load, queue, done, commit, lag] = [4, 5, 6, 7, 8, 9];
    let table = fit_table(table, &[done, term, commit, queue, lag, load], width);
    let problems = rows().filter_map(|row| {
        let (address, problem) = (row.address.as_ref()?, row.problem.as_ref()?);
        Some(format!("\n{address}: {problem}"))
    });
    let faults = overview.nodes.iter().filter_map(|row| {
        let status = row.status.as_ref().filter(|status| !status.faults.is_empty())?;
        Some(format!("\nnode {}: {}", status.node, network_faults::format_faults(&status.faults)))
    });
    let notes = overview.load_notes().into_iter().chain(overview.advice());
    let footer = problems.chain(faults).chain(notes.map(|line| format!("\n{line}")));
    format!("{}\n{table}{}", overview.heading(), escape_for(&io::stdout(), &split_hints(footer.collect::<String>())))
}

fn node_row(row: &NodeOverview, coordinator: Option<ElectedCoordinator>, layout: TableLayout) -> Vec<Cell> {
    let dash = || "-".to_owned();
    let status_field = |value: fn(&NodeStatus) -> String| row.status.as_ref().map_or_else(dash, value);
    let state = row.state.map_or_else(dash, |state| state.to_string());
    let is_standby = row.status.as_ref().is_some_and(|status| status.stands_by);
    let (state, color) = match (row.answers, row.state) {
        _ if is_standby => ("standby".to_owned(), Color::Yellow),
        (true, Some(NodeState::Active)) => (state, Color::Green),
        (true, Some(NodeState::Recovering | NodeState::Stopping)) => (state, Color::Yellow),
        (true, _) => (state, Color::Red),
        (false, Some(_)) if layout == TableLayout::Full => (format!("unreachable (was {state})"), Color::Red),
        (false, _) => ("unreachable".to_owned(), Color::Red),
    };
    let is_coordinator = row.node.is_some() && coordinator.map(|leadership| leadership.node) == row.node;
    let role = status_field(|status| status.role.to_string());
    // If no node has a coordinator, the heading already reports it.
    let no_quorum_ms =
        row.status.as_ref().and_then(|status| status.without_quorum_ms).filter(|_| coordinator.is_some());
    let role = match (row.is_stale_leader(coordinator), is_coordinator && row.answers, no_quorum_ms, layout) {
        (true, _, _, TableLayout::Full) => "partitioned, cannot commit".to_owned(),
        (true, _, _, TableLayout::Compact) | (false, false, Some(_), TableLayout::Compact) => "partitioned".to_owned(),
        (false, true, _, TableLayout::Full) => format!("{role} [COORDINATOR]"),
        (false, true, _, TableLayout::Compact) => "coordinator".to_owned(),
        (false, false, Some(no_quorum_ms), TableLayout::Full) => {
            format!("no coordinator for {} s", no_quorum_ms / 1000)
        }
        (false, false, None, _) => role,
    };
    let last_seen = match (row.answers, row.last_seen_ms) {
        (true, _) => "now".to_owned(),
        (false, Some(milliseconds)) => format!("{:.1} s ago", milliseconds as f64 / 1000.0),
        (false, None) => "never".to_owned(),
    };
    vec![
        Cell::new(row.node.map_or_else(dash, |node| node.to_string())),
        Cell::new(escape_for(&io::stdout(), row.address.as_deref().unwrap_or("-").trim_start_matches("http://"))),
        Cell::new(state).fg(color),
        Cell::new(role),
        Cell::new(status_field(|status| status.term.to_string())),
        Cell::new(row.load.map_or_else(dash, |load| load.to_string())),
        Cell::new(status_field(|status| format!("{}+{}", status.running, status.queued))),
        Cell::new(status_field(|status| status.jobs_done.to_string())),
        Cell::new(status_field(|status| status.commit.to_string())),
        Cell::new(row.lag.map_or_else(dash, |lag| lag.to_string())),
        Cell::new(last_seen),
    ]
}

#[cfg(test)]
mod tests;
