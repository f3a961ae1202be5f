#!/bin/sh
# Entry point of the `demo` service in compose.yaml. Runs `demo` in the mounted checkout, which is the working directory.
set -eu

if ! command -v demo >/dev/null; then
    echo "error: this image has no demo binary" >&2
    echo "hint: build demo into the PROGRAMS directory, e.g. with 'cargo build --release', then run 'docker compose build demo'" >&2
    exit 127
fi

# The image sets these for the five-node cluster. Without them, the demo reads the checkout's config/cluster.toml.
[ "${CLOUD_CONFIG:-}" != /opt/image-cloud/cluster.toml ] || unset CLOUD_CONFIG
[ "${CLOUD_DATA:-}" != /data ] || unset CLOUD_DATA

# This image has no `client`, so reports must not suggest it.
export DEMO_WITHOUT_CLIENT=1

# The host cannot reach the live page, so a load test omits the page and exits after the report. Subcommands reject both
# options.
case ${1:-} in
"" | -*)
    exit_option=--exit page_option=--no-page
    for argument; do
        case $argument in
        --exit | --keep-running) exit_option="" ;;
        --no-page) page_option="" ;;
        -h | --help) exit_option="" page_option="" ;;
        esac
    done
    set -- ${exit_option:+"$exit_option"} ${page_option:+"$page_option"} "$@"
    ;;
esac

# The report must belong to the checkout's owner. Rootless Docker and Docker Desktop present that owner as root, and
# `docker compose run --user` has already chosen a user.
owner=$(stat -c %u .)
if [ "$(id -u)" != 0 ] || [ "$owner" = 0 ]; then
    exec demo "$@"
fi
# The owner cannot read root's home directory.
export HOME=/tmp
exec setpriv --reuid "$owner" --regid "$(stat -c %g .)" --clear-groups demo "$@"
