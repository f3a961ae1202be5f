#!/usr/bin/env bash
# Makes programs for people without a compiler. Each is one file, which runs on any Linux with glibc 2.28 or later (2018).
# Usage: deploy/make-portable.sh [DIRECTORY]    (target/portable by default)
# Environment: PROFILE=dev for a debug build.
set -euo pipefail
repository=$(cd "$(dirname "$0")/.." && pwd)
target=$(realpath -m "${CARGO_TARGET_DIR:-$repository/target}")
out=$(realpath -m "${1:-$target/portable}")
profile=${PROFILE:-release}

# Zig has the interfaces of all releases of the C library, so programs can be linked for an older one than this machine's.
tools=$target/zig
python3 -m venv "$tools" || {
    echo "error: cannot create a Python virtual environment in $tools" >&2
    echo "hint: run 'sudo apt install python3-venv'" >&2
    exit 1
}
"$tools/bin/pip" install --quiet cargo-zigbuild~=0.24.1 ziglang~=0.17.1

triple=$(uname -m)-unknown-linux-gnu
cd "$repository"
PATH=$tools/bin:$PATH cargo zigbuild --locked --package image-cloud --bins --target "$triple.2.28" --target-dir "$target" \
    --profile "$profile" --config "profile.$profile.debug=false" --config "profile.$profile.strip=true"
[ "$profile" != dev ] || profile=debug
install -D -m 755 -t "$out" "$target/$triple/$profile"/{client,cloud-node,demo}
echo "Built client, cloud-node and demo in $out"
