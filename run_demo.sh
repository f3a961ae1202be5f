#!/usr/bin/env bash
# Builds the binaries and runs the demo with the given arguments; `./run_demo.sh --help` lists them.
# The demo starts its own cluster. With --attach, it uses the nodes that run_nodes.sh started.
# Environment, as for run_nodes.sh: PROFILE=release for benchmarks, PROGRAMS=DIR to use prebuilt binaries.
set -euo pipefail
cd "$(dirname "$0")"
[ . -ef "${OLDPWD:-}" ] || echo "note: running in $PWD; relative paths start there" >&2

if [ -z "${PROGRAMS:-}" ]; then
    profile=${PROFILE:-dev}
    PROGRAMS=${CARGO_TARGET_DIR:-target}/${profile/#dev/debug}
    [ -e "$PROGRAMS/demo" ] || echo "The first build takes a few minutes." >&2
    cargo build --profile "$profile" --bins
fi
exec "$PROGRAMS/demo" "$@"
