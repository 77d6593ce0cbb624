# shellcheck shell=bash
# Functions shared by the runners in this directory. Downloads and builds are cached in target/http.

# shellcheck source=compat/etcd/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../etcd/lib.sh"
# shellcheck source=scripts/builds.sh
. "$root/scripts/builds.sh"
program=$(command -v "${1:-}") || { echo "usage: $0 SERVER_BIN" >&2; exit 2; }
program=$(realpath "$program")
here=$root/compat/http
work=$target/http
mkdir -p "$work"

# run_suite NAME: runs NAME.py. Its directory remains after a failure, because it contains the logs.
run_suite() {
  local run=$work/run-$1
  rm -rf "$run"
  mkdir -p "$run/bin"
  ln -s "$program" "$run/bin/lockkeeper"
  cd "$run" || return
  # All processes end with the PID namespace.
  isolated unshare --pid --fork --kill-child --mount-proc \
    env -i PATH="$run/bin:$PATH" HOME="$run" TMPDIR="$run" python3 -B -u "$here/$1.py" || return
  rm -rf "$run"
}
