#!/usr/bin/env bash
# Runs the demo on a cluster of its own; arguments go to the demo. ./run_demo.sh --help lists them.
# For figures to quote: cargo run --release --bin demo
set -euo pipefail
cd "$(dirname "$0")"
[ -e "${CARGO_TARGET_DIR:-target}/debug/demo" ] || echo "The first build takes about three minutes."
exec cargo run --bin demo -- "$@"
