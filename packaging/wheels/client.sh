#!/bin/bash
# Builds the Python client's wheel for glibc 2.17 or later: client.sh OUTPUT
set -euo pipefail
# shellcheck source=packaging/common.sh
. "$(dirname "$0")/../common.sh"
output=$(realpath "${1:?usage: client.sh OUTPUT}")

cd "$repository/clients/python"
tools=$(python_tools maturin --constraint requirements-dev.txt maturin "$zig")
PATH=$tools:$PATH maturin build --release --zig --compatibility manylinux2014 \
  --target-dir "$work/build" --out "$output"
