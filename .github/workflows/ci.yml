# This workflow has never been run. `.ci/run lint` checks it with actionlint.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

env:
  # Pinned, so that new lints in a Rust release do not fail an unrelated change.
  RUSTUP_TOOLCHAIN: 1.95.0

jobs:
  linux:
    strategy:
      fail-fast: false
      matrix:
        stage: [lint, test, docs, smoke, stress, msrv, containers, s3, package, library]
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - name: Install Rust
        run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.stage }}
          cache-on-failure: true
      # Installs actionlint, SeaweedFS and the oldest supported Rust from conda-forge.
      - uses: mamba-org/setup-micromamba@v3
        if: contains(fromJSON('["lint", "msrv", "containers", "s3", "package"]'), matrix.stage)
        with:
          init-shell: none
      # Network namespaces and debootstrap need root.
      - name: Run the stage
        run: |
          sudo --preserve-env=CI,GITHUB_ACTIONS,RUSTUP_TOOLCHAIN \
            env "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup" "CARGO_HOME=$HOME/.cargo" .ci/run ${{ matrix.stage }}
      - name: Let the cache action read the build
        if: always()
        run: sudo chown -R "$(id -u):$(id -g)" . "$HOME/.cargo"

  native:
    strategy:
      fail-fast: false
      matrix:
        os: [macos-15, windows-2025]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    env:
      # What a new user installs. These jobs run no lints.
      RUSTUP_TOOLCHAIN: stable
    steps:
      - uses: actions/checkout@v5
      - name: Install Rust
        run: rustup toolchain install ${{ env.RUSTUP_TOOLCHAIN }} --profile minimal
      - uses: Swatinem/rust-cache@v2
        with:
          cache-on-failure: true
      - name: Build
        run: cargo build --locked
      - name: Run a short demo with failures
        run: cargo run --locked --bin demo -- --clients 4 --requests 25 --threshold "success_rate>=100%" --exit
      - name: Run tests
        run: cargo test --locked --no-fail-fast
      - name: Run the slow tests
        shell: bash
        run: .ci/slow-tests cargo test --locked --no-fail-fast --test api --test cluster --
