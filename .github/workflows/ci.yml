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
  RUSTUP_TOOLCHAIN: "1.95"

jobs:
  make:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        target: >-
          ${{ fromJSON(github.event_name == 'schedule' && '["soak"]'
          || '["check", "lint", "test", "test-compat", "msrv"]') }}
    env:
      NEEDS_ROOT: ${{ matrix.target == 'test-compat' || matrix.target == 'soak' }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # The upgrade tests build earlier releases.
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - uses: actions/setup-go@v6
        with:
          go-version-file: bench/consul/go.mod
          cache: false
      - uses: mamba-org/setup-micromamba@v2
      - if: env.NEEDS_ROOT == 'false'
        run: make ${{ matrix.target }}
      - if: env.NEEDS_ROOT == 'true'
        run: sudo --preserve-env env "PATH=$PATH" make ${{ matrix.target }}
