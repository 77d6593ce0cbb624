#!/bin/bash
# Checks that the runners in compat/ and examples/ fail on a timeout, a non-zero exit status or
# missing tests. The runners are real; the tests that they run are stand-ins.
set -u
cd "$(dirname "$0")/../.." || exit
venv=$(bash -c '. compat/zookeeper/lib.sh && kazoo_venv') || exit
. scripts/tests/assert.sh
export COMPAT_WORK=$work/compat ZK_SERVER_CMD=false

# kazoo, with the pinned pytest. The runner expects 2 tests in one file and 3 in the other.
test_kazoo() {
  local tests=$COMPAT_WORK/venv-kazoo/lib/python3/site-packages/kazoo/tests
  local run=(env KAZOO_FILES='test_election.py test_hosts.py' compat/zookeeper/kazoo/run.sh)
  mkdir -p "$tests"
  touch "$COMPAT_WORK/venv-kazoo/.complete"
  stand_in "$COMPAT_WORK/venv-kazoo/bin/python" <<< "exec '$venv/bin/python' \"\$@\""
  printf 'def test_%s(): pass\n' a b > "$tests/test_election.py"
  third_test() {
    cat "$tests/test_election.py" - > "$tests/test_hosts.py" <<< "import atexit, os, pytest, time
$1"
  }
  third_test 'def test_c(): pass'
  expect success 'PASSED 5 FAILED 0' "${run[@]}"
  third_test 'def test_c(): time.sleep(600)'
  expect failure 'NO RESULT .*test_hosts' env KAZOO_TIMEOUT=1 "${run[@]}"
  third_test 'def test_c(): atexit.register(os._exit, 3)'
  expect failure 'exit status 3' "${run[@]}"
  third_test 'def test_c(): pytest.skip()'
  expect failure '4 tests passed, expected at least 5' "${run[@]}"
}

# client-rs, with a cargo that reports COUNT passing tests and then runs THEN.
test_client_rs() {
  local run=(env PATH="$work/bin:$PATH" compat/zookeeper/client-rs/run.sh)
  local crate=$COMPAT_WORK/zookeeper-client-0.11.2
  mkdir -p "$crate"
  touch "$crate/.complete"
  stand_in "$work/bin/cargo" << 'END'
[[ $* != *--no-run* ]] || exit 0
seq -f 'test case_%g ... ok' "$COUNT"
summary() { echo "test result: $1. $COUNT passed; $2 failed; 0 ignored"; }
fail() { printf 'test old ... FAILED\n---- old stdout ----\n%s\n' "$1"; summary FAILED 1; exit 101; }
eval "$THEN"
END
  expect success 'PASSED 52' env COUNT=52 THEN='summary ok 0' "${run[@]}"
  expect success 'SKIPPED 1' env COUNT=52 THEN='fail "SKIP: needs 3.4"' "${run[@]}"
  expect failure 'FAILED old' env COUNT=52 THEN='fail assertion' "${run[@]}"
  expect failure 'expected at least 52' env COUNT=1 THEN='summary ok 0' "${run[@]}"
  expect failure 'NO RESULT' env COUNT=52 THEN=true "${run[@]}"
  expect failure 'exit status 101' env COUNT=52 THEN='summary ok 0; exit 101' "${run[@]}"
  expect failure 'exit status 124' env COUNT=52 THEN='exec sleep 600' CLIENT_RS_TIMEOUT=1 "${run[@]}"
}

# Every runner, with BODY replacing everything after its call to `supervise`.
test_supervision() {
  local runner complete='echo PASSED 1000 FAILED 0'
  local -x BASH_ENV=$work/replace-body
  cat > "$BASH_ENV" << 'END'
[ -z "${SUPERVISED_RUNNER:-}" ] || { eval "$BODY"; exit; }
END
  for runner in compat/*/run.sh compat/*/*/run.sh compat/zookeeper/examples.sh examples/*/run.sh; do
    expect success 'PASSED 1000' env BODY="$complete" "$runner"
    expect failure 'exit status 3' env BODY="$complete; exit 3" "$runner"
    expect failure 'timed out' env BODY="$complete; exec sleep 600" SUITE_TIMEOUT=0.2 "$runner"
    expect failure 'expected at least' env BODY=true "$runner"
    expect failure '1 tests failed' env BODY='echo PASSED 1000 FAILED 1' "$runner"
  done
  expect success '^16 passed' env BODY='echo PASSED 16 FAILED 0' compat/zookeeper/all.sh node
  expect failure 'at least 16' env BODY='echo PASSED 15 FAILED 0' compat/zookeeper/all.sh node

  # A leaked process is terminated, which releases its file lock.
  local leak="exec 9> '$work/lock'; flock 9; sleep 600 & $complete"
  expect success PASSED env BODY="$leak" compat/zookeeper/node/run.sh
  expect success released flock --nonblock "$work/lock" echo released
}

test_kazoo
test_client_rs
test_supervision
report
