#!/usr/bin/env bash
# Builds self-contained binaries, with S3 support, that run on any Linux with glibc 2.28 (2018) or later.
# Usage: deploy/make-portable.sh [--target TRIPLE] [DIRECTORY]    (default: target/portable, or target/TRIPLE/portable with --target)
# Environment: PROFILE=dev for a debug build.
set -euo pipefail
unset CDPATH # `cd` would prefer a directory of the same name there
repository=$(cd "$(dirname "$0")/.." && pwd)
target=$(realpath -m "${CARGO_TARGET_DIR:-$repository/target}")
profile=${PROFILE:-optimized}

triple=$(uname -m)-unknown-linux-gnu
out=$target/portable
if [ "${1:-}" = --target ] && [[ ${2:-} = *-unknown-linux-gnu ]]; then
    triple=$2
    out=$target/$triple/portable
    shift 2
fi
if [ $# -gt 1 ] || [[ ${1:-} = -* ]]; then
    echo "error: unexpected arguments: $*" >&2
    echo "hint: run 'deploy/make-portable.sh [--target TRIPLE] [DIRECTORY]' with a Linux target, e.g. aarch64-unknown-linux-gnu" >&2
    exit 2
fi
out=$(realpath -m "${1:-$out}")

cd "$repository"
[ -d "$(rustc --print target-libdir --target "$triple")" ] || {
    echo "error: the Rust standard library for $triple is not installed" >&2
    echo "hint: run 'rustup target add $triple'" >&2
    exit 1
}
# Zig can link against any glibc release, for any architecture.
deploy/install-zig.sh "$target/zig"
PATH=$target/zig/bin:$PATH cargo zigbuild --locked --package image-cloud --bins --features s3 --target "$triple.2.28" \
    --target-dir "$target" --profile "$profile" --config "profile.$profile.strip=true"
[ "$profile" != dev ] || profile=debug
install -D -m 755 -t "$out" "$target/$triple/$profile"/{client,cloud-node,demo}
echo "Built client, cloud-node and demo in $out"
