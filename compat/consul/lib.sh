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

go_module=$root/compat/consul/go

# hermetic [NAME=VALUE...] COMMAND...: runs COMMAND in a new network namespace, with an empty home
# directory and without the caller's environment, which may configure proxies or Consul clients.
hermetic() {
  rm -rf "${work:?}/home"
  mkdir "$work/home"
  isolated env -i PATH="$PATH" HOME="$work/home" "$@"
}

# run_go_package PACKAGE [NAME=VALUE...]: runs the tests of a package in compat/consul/go, and
# prints the totals. A test counts only if none of its subtests has the same result. CHECKS, a
# pattern for `go test -run`, selects the tests.
run_go_package() {
  local log=$work/$1.log status=0
  go vet -C "$go_module" ./...
  go test -C "$go_module" -c -o "$work/$1.test" "./$1"
  hermetic SERVER_BIN="$LOCKKEEPER" "${@:2}" "$work/$1.test" -test.v -test.parallel 16 \
    -test.timeout 5m -test.run "${CHECKS:-}" > "$log" 2>&1 || status=$?
  [ $status = 0 ] || grep -Ev '^=== (RUN|PAUSE|CONT)|^ *--- PASS' "$log" || true
  echo "log: $log"
  awk '
    /^ *--- (PASS|FAIL|SKIP): / {
      if (/^-/) { parent = $2; n[$2]++ } else if ($2 == parent) parent = ""; else n[$2]++
    }
    END { printf "PASSED %d FAILED %d SKIPPED %d\n", n["PASS:"], n["FAIL:"], n["SKIP:"] }
  ' "$log"
  return $status
}
