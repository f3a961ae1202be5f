# shellcheck shell=bash
# Functions shared by the scripts in this directory.

# Prints the duration of the current step, if there is one.
end_step() {
    [ -z "${step_title:-}" ] || printf -- '-- %d s: %s\n' $((SECONDS - step_start)) "$step_title"
}

# Ends the current step and starts the next one. Usage: step TITLE
step() {
    end_step
    step_title=$1 step_start=$SECONDS
    printf '\n== %s\n' "$1"
}

# Ends the last step.
finish() { step "Passed in $((SECONDS / 60)) min $((SECONDS % 60)) s"; }

# Usage: fail MESSAGE HINT
fail() {
    printf 'error: %s\nhint: %s\n' "$1" "$2" >&2
    exit 1
}

# Reports a check that cannot run on this machine. Hosted runners have every tool, so there it is an error.
# Usage: skip "CHECK, because REASON"
skip() {
    [ -z "${GITHUB_ACTIONS:-}" ] || fail "cannot run $1" "install the missing tool in .github/workflows/ci.yml"
    echo "skipped: $1" | tee -a "${SKIP_LOG:-/dev/null}"
}

as_root() {
    if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi
}

# Installs those of the given Debian packages that are missing.
install_packages() {
    local package missing=()
    for package; do
        [ "$(dpkg-query --show --showformat '${db:Status-Status}' "$package" 2>/dev/null)" = installed ] || missing+=("$package")
    done
    [ "${#missing[@]}" -gt 0 ] || return 0
    as_root apt-get update -qq
    as_root apt-get install -y -qq --no-install-recommends "${missing[@]}"
}

# Installs the Debian packages of each command that is not on PATH. Usage: install_missing COMMAND="PACKAGE..."...
install_missing() {
    local entry packages=()
    for entry; do
        command -v "${entry%%=*}" >/dev/null || read -ra packages <<<"${packages[*]} ${entry#*=}"
    done
    install_packages "${packages[@]}"
}

# Unless COMMAND is on PATH, installs a conda-forge package under the target directory and adds it to PATH.
# Usage: install_from_conda COMMAND PACKAGE[=VERSION]
install_from_conda() {
    ! command -v "$1" >/dev/null || return 0
    local directory
    directory=$(realpath -m "${CARGO_TARGET_DIR:-target}/tools/${2/=/-}")
    if [ ! -x "$directory/bin/$1" ]; then
        command -v micromamba >/dev/null ||
            fail "neither $1 nor micromamba is on PATH" "install ${2/=/ }, or micromamba, which installs it from conda-forge"
        # An interrupted installation would block the next one.
        rm -rf "$directory"
        micromamba create -qy -p "$directory" -c conda-forge "$2"
    fi
    PATH=$directory/bin:$PATH
}

# Prints the target directory of `.ci/portable`.
portable_directory() { realpath -m "${CARGO_TARGET_DIR:-target}/msrv"; }

install_venv() { python3 -c 'import ensurepip' 2>/dev/null || install_packages python3-venv; }

# Runs a command until it succeeds, for up to two minutes.
retry() {
    local deadline=$((SECONDS + 120))
    until "$@"; do
        [ "$SECONDS" -lt "$deadline" ] || return 1
        sleep 1
    done
}

# Runs a command in a new terminal, and prints its output. Whatever is written to the named pipe KEYBOARD is typed there.
# Usage: in_terminal KEYBOARD COMMAND...
in_terminal() {
    # The pipe is also opened for writing, so that the terminal's input never ends.
    SHELL=$BASH script --quiet --return --command "stty cols 80 rows 24; exec $(printf '%q ' "${@:2}")" /dev/null <>"$1" |
        sed --unbuffered 's/\r$//'
}

# Restarts the calling script as root, with a clean environment and private network, mount and process namespaces, in a
# temporary directory, $WORK. Every process that it starts ends with it, after 15 minutes at the latest.
# Usage: isolate "$@"
isolate() {
    if [ -z "${ISOLATED:-}" ]; then
        install_packages iproute2
        WORK=$(mktemp -d)
        trap 'as_root rm -rf "$WORK"' EXIT
        as_root env -i "PATH=$PATH:/usr/sbin" "HOME=$WORK" "WORK=$WORK" LC_ALL=C.UTF-8 ISOLATED=1 timeout --foreground --signal KILL 15m \
            unshare --net --mount --pid --mount-proc --kill-child "$0" "$@"
        exit
    fi
    ip link set lo up
    cd "$WORK" || exit
}

# Prints the configuration of a three-node cluster whose timeouts tolerate an emulator and a busy machine.
relaxed_config() {
    local node
    for node in 1 2 3; do
        printf '[[nodes]]\nid = %d\nhttp = "127.0.0.1:800%d"\n' "$node" "$node"
    done
    printf '%s\n' '[election]' 'tick_ms = 50' 'heartbeat_ms = 500' 'suspicion_ms = 5000' 'raft_heartbeat_ms = 2000' \
        'raft_election_min_ms = 8000' 'raft_election_max_ms = 12000' 'round_timeout_ms = 3000' 'nominee_timeout_ms = 5000' \
        'dead_man_ms = 20000' 'disk_stall_ms = 20000'
}
