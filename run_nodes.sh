#!/usr/bin/env bash
# Builds the programs and lets `cloud-node` start the nodes of this directory in the background, and stop them.
# `sh run_nodes.sh` ignores the first line, and may be a shell other than Bash.
[ -n "${BASH_VERSION:-}" ] || exec bash "$0" "$@"
set -euo pipefail
unset CDPATH # `cd` would prefer a directory of the same name there
cd "$(dirname "$0")"
[ . -ef "${OLDPWD:-}" ] || echo "note: running in $PWD; relative paths start there" >&2

usage() {
    cat <<'TEXT'
Build the binaries and manage a local cluster in the background.

Usage: ./run_nodes.sh [start [N] [OPTION...] | stop [NODE] | status | ports | reset [NODE]]

Examples:
  ./run_nodes.sh            start any nodes that are not running and wait until they are ready
  ./run_nodes.sh start 5    start a new five-node cluster
  ./run_nodes.sh ports      move the stopped nodes to free ports, e.g. on a shared server
  ./run_nodes.sh status     show each node's readiness and process
  ./run_nodes.sh stop       stop all nodes and keep their data; `stop 2` stops only node 2
  ./run_nodes.sh reset      stop all nodes and delete their data; `reset 2` resets only node 2

To stress the running nodes, use `./run_demo.sh --attach`.
After a full reset, existing encrypted images can no longer be opened.
See `cloud-node up --help` for the options of `start`, such as --failures. Log file: data/run/nodes.log
Environment: CLOUD_CONFIG=FILE, PROFILE=release for benchmarks, PROGRAMS=DIR to use prebuilt binaries, RUST_LOG=debug.
TEXT
}

node() {
    if [ -z "${PROGRAMS:-}" ]; then
        # Cargo's configuration can move the target directory, so take the path from its JSON messages.
        PROGRAMS=$(cargo build --profile "${PROFILE:-dev}" --bins --message-format json-render-diagnostics |
            sed -En 's/\\(.)/\1/g; s/.*"executable":"(.*)[/\\]cloud-node(\.exe)?".*/\1/p') || return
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

# Only `start` passes further arguments on.
case "${1:-start}" in
    status | ports | -h | --help | help) allowed=1 ;;
    stop | reset) allowed=2 ;;
    *) allowed=$# ;;
esac
if [ $# -gt $allowed ]; then
    printf "error: unexpected argument '%s'\nhint: run './run_nodes.sh --help'\n" "${@:allowed+1:1}" >&2
    exit 2
fi

case "${1:-start}" in
    start) if [[ ${2:-} = -* ]]; then node up --detach "${@:2}"; else node up --detach ${2:+-n "$2"} "${@:3}"; fi ;;
    [1-9]*) node up --detach -n "$@" ;;
    stop) node down "${2:-all}" ;;
    status) node ready || true ;;
    ports) node ports ;;
    reset) reset "${2:-all}" ;;
    -h | --help | help) usage ;;
    *) usage >&2; exit 2 ;;
esac
