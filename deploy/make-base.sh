#!/usr/bin/env bash
# Makes a base image for the Dockerfile from Debian's packages, where no image can be pulled. Usage: deploy/make-base.sh [SUITE]
# Environment: DEBIAN_MIRROR replaces debootstrap's default mirror. DEBIAN_ARCHIVE is the fallback, for a suite that has
# left the regular mirrors.
set -euo pipefail

suite=${1:-bookworm}
image=local/debian:$suite
archive=${DEBIAN_ARCHIVE:-http://archive.debian.org/debian}

if ! docker version >/dev/null 2>&1; then
    echo "error: cannot connect to the Docker daemon" >&2
    echo "hint: start Docker, or run 'docker version' to check your permissions" >&2
    exit 1
fi
if docker image inspect "$image" >/dev/null 2>&1; then
    echo "$image already exists. To rebuild it, run 'docker rmi $image' and rerun this script."
    exit
fi

as_root=()
[ "$(id -u)" = 0 ] || as_root=(sudo)
if ! "${as_root[@]}" sh -c 'command -v debootstrap' >/dev/null; then
    if ! command -v apt-get >/dev/null; then
        echo "error: debootstrap is not installed" >&2
        echo "hint: install debootstrap with your system's package manager" >&2
        exit 1
    fi
    "${as_root[@]}" apt-get update -qq
    "${as_root[@]}" apt-get install -y -qq --no-install-recommends debootstrap
fi

root=$(mktemp -d)
trap '"${as_root[@]}" rm -rf "$root"' EXIT

# Usage: bootstrap [MIRROR]. Discards what an earlier attempt left.
bootstrap() {
    "${as_root[@]}" find "$root" -xdev -mindepth 1 -delete &&
        "${as_root[@]}" debootstrap --variant=minbase "$suite" "$root" "$@" >>"$root.log" 2>&1
}

echo "Building $image (this takes a minute or two)"
bootstrap ${DEBIAN_MIRROR:+"$DEBIAN_MIRROR"} || {
    echo "warning: cannot install $suite from the regular mirror; trying $archive" >&2
    bootstrap "$archive"
} || {
    tail -n 20 "$root.log" >&2
    echo "error: debootstrap failed" >&2
    echo "hint: see the full output in $root.log, or set DEBIAN_MIRROR to a mirror that has $suite" >&2
    exit 1
}
rm "$root.log"
"${as_root[@]}" tar -C "$root" -c --exclude='./var/cache/apt/*' --exclude='./var/lib/apt/lists/*' . | docker import - "$image" >/dev/null
echo "Built $image"
