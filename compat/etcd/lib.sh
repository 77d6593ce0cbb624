# shellcheck shell=bash
# Functions shared by the runners in this directory. Each runner takes the server binary, lockkeeper
# or etcd, as its argument. Downloads and builds are cached in target/etcd-suites.

root=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")
# shellcheck source=scripts/checks.sh
. "$root/scripts/checks.sh"
target=$(realpath -m "${CARGO_TARGET_DIR:-$root/target}")

# prepare SUITE PROGRAM: sets `work` to the suite's directory, and SERVER_BIN to a link to PROGRAM.
# The link is named etcd, because Lockkeeper accepts etcd's flags under that name.
prepare() {
  local tool program
  for tool in go ip unshare; do
    command -v $tool > /dev/null || { echo "$tool is missing: install it" >&2; exit 1; }
  done
  program=$(command -v "$2") || { echo "usage: $0 PROGRAM" >&2; exit 2; }
  work=$target/etcd-suites/$1
  mkdir -p "$work/bin"
  export SERVER_BIN=$work/bin/etcd
  ln -sfn "$(realpath "$program")" "$SERVER_BIN"
}

# copy_module MODULE@VERSION DIRECTORY: replaces DIRECTORY with a writable copy of a Go module.
copy_module() {
  local source
  source=$(cd / && go mod download -json "$1" | sed -n 's/^\t"Dir": "\(.*\)",$/\1/p')
  [ -d "$source" ] || { echo "cannot download $1" >&2; exit 1; }
  rm -rf "$2"
  cp -r --no-preserve=mode "$source" "$2"
}

# isolated COMMAND...: runs COMMAND in a new network namespace, so that its ports are free.
isolated() {
  local options=(--net)
  [ "$(id -u)" = 0 ] || options+=(--map-root-user)
  unshare "${options[@]}" sh -c 'ip link set lo up && exec "$@"' sh "$@"
}

# run_go_tests LOG BINARY ARGUMENT...: runs a Go test binary and prints the totals of its top-level
# tests. Returns the binary's exit status.
run_go_tests() {
  local log=$1 status=0
  shift
  isolated "$@" -test.v > "$log" 2>&1 || status=$?
  echo "log: $log"
  awk '
    /^ *--- FAIL: |^panic: / { print }
    /^--- (PASS|FAIL|SKIP): / { n[$2]++ }
    END { printf "PASSED %d FAILED %d SKIPPED %d\n", n["PASS:"], n["FAIL:"], n["SKIP:"] }
  ' "$log"
  return $status
}
