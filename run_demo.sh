#!/usr/bin/env bash
# Builds the binaries and runs the demo with the given arguments; `./run_demo.sh --help` lists them.
# The demo starts its own cluster. With --attach, it uses the nodes that run_nodes.sh started.
# Environment, as for run_nodes.sh: PROFILE=release for benchmarks, PROGRAMS=DIR to use prebuilt binaries.
# `sh run_demo.sh` ignores the first line, and may be a shell other than Bash.
[ -n "${BASH_VERSION:-}" ] || exec bash "$0" "$@"
set -euo pipefail
unset CDPATH # `cd` would prefer a directory of the same name there
cd "$(dirname "$0")"
[ . -ef "${OLDPWD:-}" ] || echo "note: running in $PWD; relative paths start there" >&2

if [ -z "${PROGRAMS:-}" ]; then
    # Cargo's configuration can move the target directory, so take the path from its JSON messages.
    PROGRAMS=$(cargo build --profile "${PROFILE:-dev}" --bins --message-format json-render-diagnostics |
        sed -En 's/\\(.)/\1/g; s/.*"executable":"(.*)[/\\]demo(\.exe)?".*/\1/p')
fi
exec "$PROGRAMS/demo" "$@"
