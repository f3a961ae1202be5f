#!/usr/bin/env bash
# Builds the programs and lets `cloud-node` start the nodes of this directory in the background, and stop them.
set -euo pipefail
cd "$(dirname "$0")"
[ . -ef "${OLDPWD:-}" ] || echo "note: running in $PWD; relative paths start there" >&2

usage() {
    cat <<'TEXT'
Build the binaries and manage a local cluster in the background.

Usage: ./run_nodes.sh [start [N] [OPTION...] | stop [NODE] | status | ports | reset [NODE]]

Examples:
  ./run_nodes.sh            start any nodes that are not running and wait until they are ready
  ./run_nodes.sh start 5    start a new five-node cluster
  ./run_nodes.sh start --failures
                            pass options to `cloud-node up`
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
    [ -n "${PROGRAMS:-}" ] || build || return
    "$PROGRAMS/cloud-node" "$@"
}

# The same build as run_demo.sh and `cargo run`.
build() {
    # Cargo's configuration can move the target directory, so take the path from its JSON messages.
    built=$(cargo build --profile "${PROFILE:-dev}" --bins --message-format json-render-diagnostics |
        sed -En 's/.*"executable":"(.*)[/\\]cloud-node(\.exe)?".*/\1/p') || return
    PROGRAMS=$(sed -E 's/\\(.)/\1/g' <<<"$built")
}

# Usage: allow_arguments COUNT ARGUMENT...
allow_arguments() {
    local count=$1
    shift
    [ $# -gt "$count" ] || return 0
    shift "$count"
    printf "error: unexpected argument '%s'\nhint: run './run_nodes.sh --help'\n" "$1" >&2
    exit 2
}

# Usage: start [N] [OPTION...]
start() {
    local count=
    if [ $# -gt 0 ] && [[ $1 != -* ]]; then
        count=$1
        shift
    fi
    node up --detach ${count:+-n "$count"} "$@"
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
    start) start "${@:2}" ;;
    [1-9]*) start "$@" ;;
    stop) allow_arguments 2 "$@"; node down "${2:-all}" ;;
    status) allow_arguments 1 "$@"; node ready || true ;;
    ports) allow_arguments 1 "$@"; node ports ;;
    reset) allow_arguments 2 "$@"; reset "${2:-all}" ;;
    -h | --help | help) allow_arguments 1 "$@"; usage ;;
    *) usage >&2; exit 2 ;;
esac
