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

share=$root/usr/share
mkdir -p "$share"/{bash-completion/completions,zsh/vendor-completions,fish/vendor_completions.d}
for binary in "$root"/usr/bin/*; do
    name=$(basename "$binary")
    "$binary" manpages "$share/man/man1"
    "$binary" completions bash >"$share/bash-completion/completions/$name"
    "$binary" completions zsh >"$share/zsh/vendor-completions/_$name"
    "$binary" completions fish >"$share/fish/vendor_completions.d/$name.fish"
done
gzip -9n "$share"/man/man1/*

# To Debian, what follows a tilde comes before the release.
version=$("$root/usr/bin/client" --version | cut -d ' ' -f 2 | tr - '~')
architecture=$(dpkg --print-architecture)
# The newest function of the C library that a program calls says on which systems it runs.
libc=$(objdump -T "$root"/usr/bin/* | grep -o 'GLIBC_[0-9.]*' | sort -uV | tail -n 1 | cut -d _ -f 2)
maintainer="Image Cloud <maintainers@image-cloud.example>"
{
    echo "Image Cloud is licensed under the MIT license (below) or, at your option, the"
    echo "Apache License 2.0 (/usr/share/common-licenses/Apache-2.0)."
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
Recommends: libheif-examples, libheif-plugin-libde265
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
