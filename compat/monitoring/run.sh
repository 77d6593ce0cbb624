#!/bin/bash
# Checks the alerting rules and the dashboard in monitoring/ with promtool, and with a Prometheus
# server that scrapes three servers: run.sh PROGRAM.
#
# Uses prometheus and promtool from PATH, or else unpacks Debian's package without installing it.
set -euo pipefail
# shellcheck source=compat/etcd/lib.sh
. "$(dirname "$0")/../etcd/lib.sh"
supervise 219 900 "$@"
program=$(command -v "${1:-}") || { echo "usage: $0 PROGRAM" >&2; exit 2; }
program=$(realpath "$program")
here=$root/compat/monitoring
work=$target/monitoring
mkdir -p "$work"
PATH=$PATH:$work/debian/usr/bin

has_prometheus() { command -v prometheus > /dev/null && command -v promtool > /dev/null; }

# Newer Debian releases have a separate package for promtool.
unpack_prometheus() (
  cd "$work"
  for package in prometheus promtool; do
    if has_prometheus; then return 0; fi
    apt-get download -qq $package && dpkg -x "$package"_*.deb debian || return
    rm "$package"_*.deb
  done
  has_prometheus
)

has_prometheus || unpack_prometheus || {
  echo "prometheus or promtool is missing: add both to PATH, or run apt-get update" >&2
  exit 1
}
prometheus --version 2>&1 | sed -n 1p

# The directory remains after a failure, because it contains the logs.
rm -rf "$work/run"
mkdir "$work/run"
cd "$work/run"
# All processes end with the PID namespace, including the guardians of `lockkeeper lock`.
isolated unshare --pid --fork --kill-child --mount-proc \
  env -i PATH="$PATH" HOME="$PWD" python3 -B -u "$here/checks.py" "$program"
rm -rf "$work/run"
