#!/usr/bin/env bash
# Installs cargo-zigbuild and Zig, its C compiler and linker, from PyPI into DIRECTORY/bin. Usage: deploy/install-zig.sh DIRECTORY
set -euo pipefail

[ -x "$1/bin/pip" ] || python3 -m venv "$1" || {
    echo "error: cannot create a Python virtual environment in $1" >&2
    echo "hint: run 'sudo apt install python3-venv'" >&2
    exit 1
}
"$1/bin/pip" install --quiet --disable-pip-version-check cargo-zigbuild~=0.24.1 ziglang~=0.17.1
