//! `client status`: shows the state of all nodes, including unreachable ones.

mod buckets;

use std::time::Duration;

use comfy_table::{Cell, CellAlignment, Color, Table};
use image_cloud_base::cli::split_hints;
use image_cloud_base::terminal::{StandardStream, accepts_escape_codes, escape_for, terminal_width};
use image_cloud_client::observe::{ClusterOverview, NodeOverview};
use image_cloud_protocol::network_faults;
use image_cloud_protocol::status::{ElectedCoordinator, NodeState, NodeStatus};
use image_cloud_protocol::units::parse::parse_duration;

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::CommandError;
use crate::support::output::{OutputFormat, TableLayout, fit_table, json_line, new_table, print_unescaped};

/// ANSI sequence that clears the screen and moves the cursor to the top left.
const CLEAR_SCREEN: &str = "\u{1b}[2J\u{1b}[H";

const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(50);

const HEADER: [&str; 11] =
    ["NODE", "ADDRESS", "STATE", "ROLE", "TERM", "LOAD", "QUEUE", "DONE", "COMMIT", "LAG", "LAST SEEN"];
const TERM_COLUMN: usize = 4;
const LOAD_COLUMN: usize = 5;
const QUEUE_COLUMN: usize = 6;
const DONE_COLUMN: usize = 7;
const COMMIT_COLUMN: usize = 8;
const LAG_COLUMN: usize = 9;

/// The columns that a narrow terminal hides, in this order.
const OPTIONAL_COLUMNS: [usize; 6] = [DONE_COLUMN, TERM_COLUMN, COMMIT_COLUMN, QUEUE_COLUMN, LAG_COLUMN, LOAD_COLUMN];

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
    let cluster = target.open()?;
    loop {
        let mut overview = ClusterOverview::from_reports(&cluster.status().await);
        if overview.is_coordinator_unreachable() {
            // The coordinator timed out. The other nodes may have elected a new one in the meantime.
            overview = ClusterOverview::from_reports(&cluster.status().await);
        }
        // If the nodes rejected the client, that error replaces the table. JSON output still lists each node.
        if arguments.output == OutputFormat::Table
            && !has_reachable_node(&overview)
            && let Some(rejection) = cluster.non_retryable_error()
        {
            return Err(rejection.into());
        }

        let buckets = buckets::query(&cluster, &overview).await;
        let should_clear =
            arguments.watch && arguments.output == OutputFormat::Table && accepts_escape_codes(StandardStream::Stdout);
        let text = match arguments.output {
            OutputFormat::Json => {
                overview.remove_former_members();
                json_line(&StatusOutput { overview: &overview, buckets: &buckets })?
            }
            OutputFormat::Table => render(&overview, terminal_width()) + buckets::describe(&buckets).as_str(),
        };
        let prefix = if should_clear { CLEAR_SCREEN } else { "" };
        print_unescaped(format!("{prefix}{text}\n").as_bytes())?;

        if !arguments.watch {
            return if has_reachable_node(&overview) { Ok(()) } else { Err(cluster.unavailable_error().into()) };
        }
        tokio::time::sleep(arguments.every.max(MIN_REFRESH_INTERVAL)).await;
    }
}

/// Whether any node responded to the status query.
fn has_reachable_node(overview: &ClusterOverview) -> bool {
    overview.nodes.iter().any(|row| row.is_reachable)
}

/// Renders the heading, table and footer, fitting the table to `width` if possible.
fn render(overview: &ClusterOverview, width: Option<u16>) -> String {
    let table = fit_table(|layout| status_table(overview, layout), &OPTIONAL_COLUMNS, width);
    let footer = split_hints(render_footer(overview));
    format!("{}\n{table}{}", overview.heading(), escape_for(StandardStream::Stdout, &footer))
}

fn status_table(overview: &ClusterOverview, layout: TableLayout) -> Table {
    let mut table = new_table();
    table.set_header(HEADER);
    for row in &overview.nodes {
        if !overview.is_former_member(row) {
            table.add_row(node_row(row, overview.coordinator, layout));
        }
    }
    // The columns from TERM on hold numbers.
    for column in table.column_iter_mut().skip(TERM_COLUMN) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

/// Returns the lines below the table, each preceded by a line break: node problems, link faults, load notes and advice.
fn render_footer(overview: &ClusterOverview) -> String {
    let mut footer = String::new();
    for row in &overview.nodes {
        if !overview.is_former_member(row)
            && let Some(address) = &row.address
            && let Some(problem) = &row.problem
        {
            footer += &format!("\n{address}: {problem}");
        }
    }
    for row in &overview.nodes {
        if let Some(status) = &row.status
            && !status.faults.is_empty()
        {
            footer += &format!("\nnode {}: {}", status.node, network_faults::format_faults(&status.faults));
        }
    }
    for line in overview.load_notes().into_iter().chain(overview.advice()) {
        footer += &format!("\n{line}");
    }
    footer
}

fn node_row(row: &NodeOverview, coordinator: Option<ElectedCoordinator>, layout: TableLayout) -> Vec<Cell> {
    let status = row.status.as_ref();
    let address = row.address.as_deref().unwrap_or("-").trim_start_matches("http://");
    vec![
        cell_or_dash(row.node.map(|node| node.to_string())),
        Cell::new(escape_for(StandardStream::Stdout, address)),
        state_cell(row, layout),
        Cell::new(describe_role(row, coordinator, layout)),
        cell_or_dash(status.map(|status| status.term.to_string())),
        cell_or_dash(row.load.map(|load| load.to_string())),
        cell_or_dash(status.map(describe_queue)),
        cell_or_dash(status.map(|status| status.jobs_done.to_string())),
        cell_or_dash(status.map(|status| status.commit.to_string())),
        cell_or_dash(row.lag.map(|lag| lag.to_string())),
        Cell::new(describe_last_seen(row)),
    ]
}

fn cell_or_dash(text: Option<String>) -> Cell {
    Cell::new(text.as_deref().unwrap_or("-"))
}

fn state_cell(row: &NodeOverview, layout: TableLayout) -> Cell {
    if row.status.as_ref().is_some_and(|status| status.stands_by) {
        return Cell::new("standby").fg(Color::Yellow);
    }
    let is_reachable = row.is_reachable;
    if !is_reachable {
        let text = match row.state {
            Some(state) if layout == TableLayout::Full => format!("unreachable (was {state})"),
            _ => "unreachable".to_owned(),
        };
        return Cell::new(text).fg(Color::Red);
    }
    let color = match row.state {
        Some(NodeState::Active) => Color::Green,
        Some(NodeState::Recovering | NodeState::Stopping) => Color::Yellow,
        _ => Color::Red,
    };
    cell_or_dash(row.state.map(|state| state.to_string())).fg(color)
}

fn describe_role(row: &NodeOverview, coordinator: Option<ElectedCoordinator>, layout: TableLayout) -> String {
    if row.is_stale_leader(coordinator) {
        return match layout {
            TableLayout::Full => "partitioned, cannot commit".to_owned(),
            TableLayout::Compact => "partitioned".to_owned(),
        };
    }
    let role = match &row.status {
        Some(status) => status.role.to_string(),
        None => "-".to_owned(),
    };
    // If the whole cluster has no coordinator, the heading reports that, so skip the "no coordinator" note below.
    let Some(coordinator) = coordinator else { return role };
    if row.is_reachable && row.node == Some(coordinator.node) {
        return match layout {
            TableLayout::Full => format!("{role} [COORDINATOR]"),
            TableLayout::Compact => "coordinator".to_owned(),
        };
    }
    if let Some(status) = &row.status
        && let Some(without_quorum_ms) = status.without_quorum_ms
    {
        return match layout {
            TableLayout::Full => format!("no coordinator for {} s", without_quorum_ms / 1000),
            TableLayout::Compact => "partitioned".to_owned(),
        };
    }
    role
}

fn describe_queue(status: &NodeStatus) -> String {
    format!("{}+{}", status.running, status.queued)
}

fn describe_last_seen(row: &NodeOverview) -> String {
    if row.is_reachable {
        return "now".to_owned();
    }
    match row.last_seen_ms {
        Some(milliseconds) => format!("{:.1} s ago", milliseconds as f64 / 1000.0),
        None => "never".to_owned(),
    }
}

#[cfg(test)]
mod tests;
