#!/bin/bash
# Checks a server through six Python, Node.js, Rust and Java clients: run.sh PROGRAM.
# PROGRAM is lockkeeper or consul. Each client has its own server, and prints one line per check.
set -euo pipefail
# shellcheck source=compat/consul/lib.sh
. "$(dirname "$0")/../lib.sh"
supervise 82 1800 "$@"
prepare_consul clients "${1:-}"
here=$root/compat/consul/clients
results=$work/results.log

# run_client NAME COMMAND...: runs COMMAND with the address of a new server as its last argument.
run_client() {
  {
    hermetic "$work/withserver" "$LOCKKEEPER" timeout --foreground 90 "${@:2}" 2>&1 ||
      echo "FAILED the client did not finish"
  } | sed "s/^/$1: /" | tee -a "$results"
}

# install_python PACKAGE==VERSION: installs a package in its own environment, $work/PACKAGE.
install_python() {
  local environment=$work/${1%==*}
  [ -x "$environment/bin/pip" ] || python3 -m venv "$environment"
  "$environment/bin/pip" install --quiet --disable-pip-version-check "$1"
}

test_python() {
  local package
  for package in py-consul==1.8.0 python-consul2==0.1.5; do
    install_python $package
    run_client ${package%==*} "$work/${package%==*}/bin/python" "$here/python/locks.py"
  done
}

test_node() {
  cp -r "$here/node" "$work"
  (cd "$work/node" && npm ci --no-audit --no-fund --silent && node_modules/.bin/tsc)
  run_client npm-consul node "$work/node/locks.js"
}

test_rust() {
  local client
  (
    cd "$here/rust"
    export CARGO_TARGET_DIR=$work/rust
    cargo clippy --quiet --locked -- -D warnings
    cargo build --quiet --locked
  )
  for client in rs-consul consulrs; do
    run_client $client "$work/rust/debug/consul-clients" $client
  done
}

test_java() {
  local libraries
  libraries=$(
    export COMPAT_WORK=$work
    # shellcheck source=/dev/null
    . "$root/compat/zookeeper/lib.sh"
    jars "$here/java/jars.txt"
    echo "$JARS/*"
  )
  # The excluded warnings concern the jars, not the source.
  javac -Xlint:all,-path,-classfile -Werror -d "$work/java" -cp "$libraries" "$here"/java/*.java
  run_client consul-client java -cp "$work/java:$libraries" Locks
}

go vet -C "$go_module" ./...
go build -C "$go_module" -o "$work/withserver" ./withserver
: > "$results"
test_python
test_node
test_rust
test_java
awk '
  { n[$2]++ }
  END { printf "PASSED %d FAILED %d SKIPPED 0\n", n["ok"], n["FAILED"]; exit n["FAILED"] > 0 }
' "$results"
