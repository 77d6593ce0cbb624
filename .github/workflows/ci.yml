name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

env:
  CARGO_INCREMENTAL: "0"
  # Pinned, because each Rust release adds Clippy warnings.
  RUSTUP_TOOLCHAIN: "1.100"

jobs:
  make:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        target: >-
          ${{ fromJSON(github.event_name == 'schedule' && '["soak", "advisories"]'
          || '["check", "lint", "test", "test-compat"]') }}
    env:
      NEEDS_ROOT: ${{ matrix.target == 'test-compat' || matrix.target == 'soak' }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The upgrade tests build earlier releases.
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - if: matrix.target != 'check'
        uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.target }}
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: "25"
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - uses: actions/setup-go@v6
        id: go
        with:
          go-version-file: bench/consul/go.mod
          cache: false # All jobs would share one key, and the shortest job would fill the cache.
      - if: matrix.target == 'lint' || env.NEEDS_ROOT == 'true'
        uses: actions/cache@v5
        with:
          path: |
            ~/.cache/go-build
            ~/go/pkg/mod
          key: go-${{ matrix.target }}-${{ steps.go.outputs.go-version }}-${{ hashFiles('**/go.sum', 'compat/engines/build.sh') }}
      - run: go clean -testcache # The build cache also contains test results.
      - uses: mamba-org/setup-micromamba@v2
      - if: env.NEEDS_ROOT == 'false'
        run: make ${{ matrix.target }}
      - if: env.NEEDS_ROOT == 'true'
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" make ${{ matrix.target }}
      # The cache actions run without root. rust-cache would also save the tools and virtual
      # environments in target/ as directories without their files.
      - name: Prepare the caches
        run: |
          for path in target ~/.cargo ~/.cache ~/go; do
            if [ -e "$path" ]; then sudo chown -R "$(id -u)" "$path"; fi
          done
          sudo find target -mindepth 1 -maxdepth 1 -type d ! -name debug ! -name release \
            ! -name hunt ! -name features -exec rm -rf {} +

  macos:
    if: github.event_name != 'schedule'
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: Swatinem/rust-cache@v2
        with:
          workspaces: . -> target/portable
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: compat/portable/test.sh
      - name: Prepare the cache
        run: rm -rf target/portable/venv target/portable/wheels
