# shellcheck shell=bash
# Functions shared by the runners in this directory. Each takes the lockkeeper binary as its
# argument. Downloads and builds are cached in target/consul-suites.

# shellcheck source=compat/etcd/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../etcd/lib.sh"

# prepare_consul SUITE PROGRAM: sets `work` to the suite's directory, and LOCKKEEPER to PROGRAM.
prepare_consul() {
  [ -x "$2" ] || { echo "usage: $0 PROGRAM" >&2; exit 2; }
  LOCKKEEPER=$(realpath "$2")
  export LOCKKEEPER
  work=$target/consul-suites/$1
  mkdir -p "$work"
}
