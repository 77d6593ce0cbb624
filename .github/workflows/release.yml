# Builds the release artifacts for a tag such as v0.4.0, and attaches them to the workflow run.
# The build uses no cache, so that the artifacts cannot contain the output of another run.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

env:
  # The version that ci.yml tests.
  RUSTUP_TOOLCHAIN: "1.100"

jobs:
  dist:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag matches the version
        run: |
          version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' Cargo.toml)
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::The tag $GITHUB_REF_NAME does not match version $version in Cargo.toml."
            exit 1
          fi
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: "25"
      # The runner has Maven and Helm, and `make dist` installs the other tools. mmdebstrap needs
      # Debian's keys to create the base image on Ubuntu.
      - name: Install the prerequisites
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends build-essential debian-archive-keyring
      - name: Build the artifacts
        run: |
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" make dist
          sudo chown -R "$(id -u)" target/artifacts
      - uses: actions/upload-artifact@v7
        with:
          name: lockkeeper-${{ github.ref_name }}
          path: target/artifacts
          if-no-files-found: error
          compression-level: 0 # The packages are already compressed.
