#!/bin/bash
# Type-checks and runs each release's Python and Java programs, each against a new server. Uses the
# clients that clients/python/build.sh and clients/java/build.sh build.
#
#   clients.sh SERVER_BIN
#
# CLIENT_VENV (a virtual environment with the wheel and mypy) and CLIENT_CLASSPATH select others.
set -euo pipefail
if [ $# != 1 ] || [ ! -x "$1" ]; then echo "usage: $0 SERVER_BIN" >&2; exit 64; fi
here=$(cd "$(dirname "$0")" && pwd)
programs=("$here"/*/program/main.py "$here"/*/program/Main.java)
# shellcheck source=scripts/checks.sh
. "$here/../../scripts/checks.sh"
# shellcheck source=scripts/builds.sh
. "$here/../../scripts/builds.sh"
supervise "${#programs[@]}" 600 "$@"

lockkeeper=$(realpath "$1") target=${CARGO_TARGET_DIR:-$here/../../target}
python=${CLIENT_VENV:-$target/python/venv}/bin/python
classpath=${CLIENT_CLASSPATH:-$target/java/*:$target/java/lib/*}
[ -n "${CLIENT_VENV:-}" ] || "$here/../../clients/python/build.sh"
[ -n "${CLIENT_CLASSPATH:-}" ] || "$here/../../clients/java/build.sh"
unset "${!LOCKKEEPER_@}" PYTHONOPTIMIZE
work=$(mktemp -d)
trap 'jobs -p | xargs -r kill; wait; rm -rf "$work"' EXIT

fail() { echo "FAILED: $*"; exit 1; }

run_with_server() {
  local url output
  : > "$work/server.log"
  "$lockkeeper" dev --listen 127.0.0.1:0 >> "$work/server.log" 2>&1 &
  until url=$(grep -m 1 -o 'lockkeeper://127.0.0.1:[0-9]*' "$work/server.log"); do
    kill -0 $! || fail "the server did not start: $(cat "$work/server.log")"
    sleep 0.1
  done
  output=$(LOCKKEEPER_URL=$url "$@" "$lockkeeper")
  [ "$output" = 'released program: ok' ] || fail "the program exited early: $output"
  kill $!
  wait
}

for program in "${programs[@]}"; do
  if [[ $program = *.py ]]; then
    "$python" -m mypy --strict --no-error-summary --cache-dir "$target/released/mypy" "$program"
    run_with_server "$python" "$program"
  else
    quick_javac -Xlint:all,-path,-deprecation -Werror -d "$work" -cp "$classpath" "$program"
    run_with_server java "${QUICK_JVM[@]}" -cp "$work:$classpath" Main
  fi
  echo "PASSED 1 FAILED 0: ${program#"$here"/}"
done
