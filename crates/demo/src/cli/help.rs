//! The text of `demo -h`, and the headings of `demo --help`.

use image_cloud_base::cli::variants;
use image_cloud_client::jobs::PlacementPolicy;

pub fn short_help() -> String {
    let policies = variants::format_choices::<PlacementPolicy>();
    format!(
        "\
Usage: demo [OPTIONS]
       demo <COMMAND>

Commands:
  lesson   Run five guided lessons with failures and partitions
  tour     Follow one photo through encryption
  compare  Compare two runs
  merge    Combine runs from several client machines

Common options:
  -c, --clients <N,...>     Concurrent clients [default: 50]
  -n, --requests <N>        Requests per client [default: 200]
  -d, --duration <TIME>     Send for this long instead, e.g. 30s
  -r, --rate <R,...>        Send R requests per second, on a schedule
      --nodes <N,...>       Nodes to start [default: 3]
      --failures <M,...>    scenario, random or none
      --delay <MS,...>      Minimum time per job: one value, or one per node
      --placement <P,...>   {policies}
                            [default: load]
      --images <DIR>        Send your own images
      --attach [<URL,...>]  Use a running cluster instead of starting one
      --exit                Exit after the report, even in a terminal

Examples:
  demo                            50 clients × 200 requests, with two failures
  demo --delay 50,50,500 -d 10s   watch jobs avoid a slow node
  demo -c 1,10,50 -d 10s          compare three numbers of clients

Run `demo --help` for all options, or `demo <COMMAND> --help` for details.
"
    )
}

/// Each heading, with the space-separated names of the options that appear under it.
pub const HEADINGS: &[(&str, &str)] = &[
    ("Load", "clients requests duration rate arrivals warm-up ramp timeout op images seed repeat"),
    ("Failures", "failures fail-for down"),
    ("Nodes and links", "nodes workers delay simulated-load latency bandwidth placement election"),
    ("Running cluster", "attach cluster cluster-key ca admin-token-file"),
    ("Several client machines", "machines assist team wait"),
    ("Results", "verify threshold out keep-running exit no-progress no-page"),
];
