#!/usr/bin/env bash
# Makes a Debian package of the portable programs, for Debian 11, Ubuntu 20.04 and later. Install it with
# `sudo apt install ./image-cloud_….deb`. It starts no nodes by itself.
# Usage: deploy/make-package.sh [DIRECTORY]    (the current one by default)
# Environment: PROFILE=dev for a debug build.
set -euo pipefail
repository=$(cd "$(dirname "$0")/.." && pwd)
out=${1:-.}

root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"
"$repository/deploy/make-portable.sh" "$root/usr/bin" >/dev/null
pages=$root/usr/share/doc/image-cloud
install -D -m 644 -t "$pages" "$repository"/{README.md,LICENSE-MIT,LICENSE-APACHE}
install -D -m 644 -t "$pages/docs" "$repository"/docs/*
install -D -m 644 -t "$pages/config" "$repository/config/cluster.toml"

# To Debian, what follows a tilde comes before the release.
version=$("$root/usr/bin/client" --version | cut -d ' ' -f 2 | tr - '~')
architecture=$(dpkg --print-architecture)
# The newest function of the C library that a program calls says on which systems it runs.
libc=$(objdump -T "$root"/usr/bin/* | grep -o 'GLIBC_[0-9.]*' | sort -uV | tail -n 1 | cut -d _ -f 2)
mkdir "$root/DEBIAN"
cat >"$root/DEBIAN/control" <<CONTROL
Package: image-cloud
Version: $version
Architecture: $architecture
Maintainer: Image Cloud <image-cloud@localhost>
Depends: libc6 (>= $libc)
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
