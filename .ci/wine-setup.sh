# shellcheck shell=bash
# Functions that install and start Wine. Source common.sh first.
# Rust programs need bcryptprimitives.dll, which Debian 12's Wine 8 lacks, so Wine 10 runs in a Debian 13 chroot.

# Creates the chroot unless it exists. Usage: install_wine ROOT
install_wine() {
    [ ! -d "$1" ] || return 0
    step "Install Wine"
    install_packages debootstrap debian-archive-keyring
    mkdir -p "$(dirname "$1")"
    as_root rm -rf --one-file-system "$1.partial"
    as_root debootstrap --variant=minbase trixie "$1.partial" >"$1.log" || fail "debootstrap failed" "see $1.log"
    as_root chroot "$1.partial" apt-get install -y -qq -o Dpkg::Use-Pty=0 --no-install-recommends wine wine64 >>"$1.log"
    as_root mv "$1.partial" "$1"
}

# Starts Wine with $WORK as the chroot's /tmp. Call it after `isolate`. Usage: start_wine ROOT
start_wine() {
    wine_root=$1
    mount -t proc proc "$1/proc"
    mount --rbind /dev "$1/dev"
    mount --bind "$WORK" "$1/tmp"
    echo '127.0.0.1 localhost' >"$1/etc/hosts"
    mkdir "$WORK/.wine"
    # Wine's own services start now, because they would otherwise inherit a test's pipes.
    { in_chroot wineserver --persistent && in_chroot wine wineboot --init; } </dev/null >boot.log 2>&1 || { cat boot.log; exit 1; }
}

in_chroot() { HOME=/tmp WINEDEBUG=-all unshare --root "$wine_root" "$@"; }
