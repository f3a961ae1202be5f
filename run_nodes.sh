#!/usr/bin/env bash
# Builds the programs and lets `cloud-node` start the nodes of this directory in the background, and stop them.
set -euo pipefail
cd "$(dirname "$0")"
[ . -ef "${OLDPWD:-}" ] || echo "note: running in $PWD; relative paths start there" >&2

usage() {
    cat <<'TEXT'
Build the binaries and manage a local cluster in the background.

Usage: ./run_nodes.sh [start [N] | stop [NODE] | status | ports | reset [NODE]]

Examples:
  ./run_nodes.sh            start any nodes that are not running and wait until they are ready
  ./run_nodes.sh start 5    start a new five-node cluster
  ./run_nodes.sh ports      move the stopped nodes to free ports, e.g. on a shared server
  ./run_nodes.sh status     show each node's readiness and process
  ./run_nodes.sh stop       stop all nodes and keep their data; `stop 2` stops only node 2
  ./run_nodes.sh reset      stop all nodes and delete their data; `reset 2` resets only node 2

To stress the running nodes, use `./run_demo.sh --attach`.
After a full reset, existing encrypted images can no longer be opened.
See `cloud-node up --help` for details. Log file: data/run/nodes.log
Environment: CLOUD_CONFIG=FILE, PROFILE=release for benchmarks, PROGRAMS=DIR to use prebuilt binaries, RUST_LOG=debug.
TEXT
}

node() {
    if [ -z "${PROGRAMS:-}" ]; then
        local profile=${PROFILE:-dev} # the same build as run_demo.sh and `cargo run`
        PROGRAMS=${CARGO_TARGET_DIR:-target}/${profile/#dev/debug}
        [ -e "$PROGRAMS/cloud-node" ] || echo "The first build takes a few minutes." >&2
        cargo build --quiet --profile "$profile" --bins
    fi
    "$PROGRAMS/cloud-node" "$@"
}

reset() {
    node down "$1" || true # it may be stopped already; what runs is not deleted
    if [ -t 0 ]; then
        node reset "$1" || true
        read -r -p "Delete this data? [y/N] " answer
        [[ $answer == [yY]* ]] || { echo "Canceled. No data was deleted."; exit 1; }
    fi
    node reset "$1" --yes
}

case "${1:-start}" in
    start) node up --detach ${2:+-n "$2"} ;;
    [1-9]*) node up --detach -n "$1" ;;
    stop) node down "${2:-all}" ;;
    status) node ready || true ;;
    ports) node ports ;;
    reset) reset "${2:-all}" ;;
    -h | --help | help) usage ;;
    *) usage >&2; exit 2 ;;
esac
