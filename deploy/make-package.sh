#!/usr/bin/env bash
# Builds a Debian package of the portable binaries, for Debian 11, Ubuntu 20.04 and later. Install it with
# `sudo apt install ./image-cloud_….deb`. It starts no nodes by itself.
# Usage: deploy/make-package.sh [--target TRIPLE] [DIRECTORY]    (default: this machine's architecture, the current directory)
# Environment: PROFILE=dev for a debug build.
set -euo pipefail
unset CDPATH # `cd` would prefer a directory of the same name there
repository=$(cd "$(dirname "$0")/.." && pwd)

triple=$(uname -m)-unknown-linux-gnu
architecture=$(dpkg --print-architecture)
emulator=()
if [ "${1:-}" = --target ]; then
    case ${2:-} in
    aarch64-unknown-linux-gnu) architecture=arm64 ;;
    x86_64-unknown-linux-gnu) architecture=amd64 ;;
    *)
        echo "error: unsupported target '${2:-}'" >&2
        echo "hint: use aarch64-unknown-linux-gnu or x86_64-unknown-linux-gnu" >&2
        exit 2
        ;;
    esac
    # The binaries generate their own man pages and completions, so those of another architecture need an emulator.
    if [ "$2" != "$triple" ]; then
        emulator=("qemu-${2%%-*}" -L "/usr/${2%%-*}-linux-gnu")
        if ! command -v "${emulator[0]}" >/dev/null || [ ! -e "${emulator[2]}/lib/libc.so.6" ]; then
            echo "error: cannot run $architecture binaries on this machine" >&2
            echo "hint: run 'sudo apt install qemu-user libc6-$architecture-cross'" >&2
            exit 1
        fi
    fi
    triple=$2
    shift 2
fi
if [ $# -gt 1 ] || [[ ${1:-} = -* ]]; then
    echo "error: unexpected arguments: $*" >&2
    echo "hint: run 'deploy/make-package.sh [--target TRIPLE] [DIRECTORY]'" >&2
    exit 2
fi
out=${1:-.}
mkdir -p "$out"

root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"
"$repository/deploy/make-portable.sh" --target "$triple" "$root/usr/bin" >/dev/null
pages=$root/usr/share/doc/image-cloud
install -D -m 644 -t "$pages" "$repository"/{README.md,CHANGELOG.md,LICENSE-MIT,LICENSE-APACHE}
install -D -m 644 -t "$pages/docs" "$repository"/docs/*
install -D -m 644 -t "$pages/config" "$repository/config/cluster.toml"

share=$root/usr/share
mkdir -p "$share"/{bash-completion/completions,zsh/vendor-completions,fish/vendor_completions.d}
for binary in "$root"/usr/bin/*; do
    name=$(basename "$binary")
    "${emulator[@]}" "$binary" manpages "$share/man/man1"
    "${emulator[@]}" "$binary" completions bash >"$share/bash-completion/completions/$name"
    "${emulator[@]}" "$binary" completions zsh >"$share/zsh/vendor-completions/_$name"
    "${emulator[@]}" "$binary" completions fish >"$share/fish/vendor_completions.d/$name.fish"
done
gzip -9n "$share"/man/man1/*

# In Debian versions, a tilde marks a pre-release.
version=$("${emulator[@]}" "$root/usr/bin/client" --version | cut -d ' ' -f 2 | tr - '~')
# The newest symbol version that the binaries use is the minimum glibc version.
libc=$(readelf --version-info "$root"/usr/bin/* | grep -o 'GLIBC_[0-9.]*' | sort -uV | tail -n 1 | cut -d _ -f 2)
maintainer="Image Cloud <maintainers@image-cloud.example>"
{
    echo "Image Cloud is licensed under the MIT license (below) or, at your option, the"
    echo "Apache License 2.0 (/usr/share/common-licenses/Apache-2.0)."
    echo "This software is based in part on the work of the Independent JPEG Group."
    echo
    cat "$repository/LICENSE-MIT"
} >"$pages/copyright"
gzip -9n >"$pages/changelog.gz" <<CHANGELOG
image-cloud ($version) unstable; urgency=medium

  * Package version $version.

 -- $maintainer  $(date -R)
CHANGELOG
# Makes the file modes independent of the umask.
chmod -R u=rwX,go=rX "$root"
mkdir -m 755 "$root/DEBIAN"
cat >"$root/DEBIAN/control" <<CONTROL
Package: image-cloud
Version: $version
Architecture: $architecture
Maintainer: $maintainer
Depends: libc6 (>= $libc)
Recommends: ca-certificates, libheif-examples, libheif-plugin-libde265
Section: net
Priority: optional
Description: fault-tolerant cluster for sharing encrypted images
 Image Cloud encrypts images for named recipients and enforces view limits.
 The nodes elect the least-loaded node as coordinator, store permissions in a
 replicated log, and tolerate the failure of any single node.
CONTROL
package=$out/image-cloud_${version}_$architecture.deb
# Debian 11 cannot unpack Ubuntu's default compression, and Debian's own takes minutes.
dpkg-deb -Zgzip --root-owner-group --build "$root" "$package"
