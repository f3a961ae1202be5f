//! The text of `demo -h`, and the headings and last sections of `demo --help`.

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

pub const EXAMPLES: &str = "\
Examples:
  demo                             run 3 nodes and 50 clients, with two failures
  demo tour                        follow one photo through encryption
  demo lesson                      choose one of five guided lessons
  demo compare runs/A runs/B       compare two runs
  demo --clients 10 --requests 20 --seed 7
                                   start a small, reproducible run
  demo --duration 30s --fail-for 3s
                                   run for 30 s, with two failures of 3 s
  demo --delay 50,50,500 --placement round-robin --duration 10s
                                   slow down node 3, and ignore the nodes' load
  demo --placement coordinator     let the coordinator place every job
  demo --workers 1,2,8 --delay 200 --duration 10s
                                   give the nodes unequal capacity
  demo --bandwidth 200,200,20 --latency 5 --duration 10s
                                   put node 3 behind a slow link
  demo -c 1,10,50 --placement load,round-robin -d 10s --repeat 3
                                   run every combination, and chart the results
  demo --down 0,1,2 --duration 10s --warm-up 2s
                                   compare runs with 0, 1 and 2 nodes down
  demo --failures none,scenario --workers 2 --delay 200 -c 12 -d 10s --repeat 3
                                   compare runs with and without failures
  demo --election load,raft --nodes 5 --simulated-load 2,0,1,3,4 -d 10s
                                   compare election rules while nodes fail
  demo merge runs/A runs/B         combine runs from two client machines
  demo --op mix --images DIR       encrypt and label your own images
  demo --op share                  race recipients for views while nodes fail
  demo --failures none --verify none
                                   measure performance only
  demo --rate 300 --threshold \"p95<250ms\"
                                   send 300 req/s; exit 99 if p95 is too high
  demo --attach                    use the nodes that are running here
  demo --attach 127.0.0.1:8001     use the cluster of this node
  demo --attach --machines 3       send the load from three computers
  demo --attach --assist           be one of the other two";

pub const EXIT_CODES: &str = "\
Exit codes:
  0         success
  1         a request failed, a response was incorrect, the replicas differ,
            a machine was lost, or no request started after the warm-up
  2         usage error
  3         run not found
  4         cluster or machine unavailable
  6         corrupt run
  99        a threshold failed
  130, 143  interrupted by Ctrl-C, or by SIGTERM or SIGHUP; the report is partial";
