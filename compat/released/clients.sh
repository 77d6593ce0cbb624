#!/bin/bash
# Type-checks and runs each release's Python, Java, Go and TypeScript programs, each against a new
# server. Uses the clients of this checkout.
#
#   clients.sh SERVER_BIN
#
# CLIENT_VENV (a virtual environment with the wheel and mypy) and CLIENT_CLASSPATH select others.
set -euo pipefail
if [ $# != 1 ] || [ ! -x "$1" ]; then echo "usage: $0 SERVER_BIN" >&2; exit 64; fi
here=$(cd "$(dirname "$0")" && pwd)
programs=("$here"/*/program/{main.py,Main.java,main.go,main.mts})
# shellcheck source=scripts/checks.sh
. "$here/../../scripts/checks.sh"
# shellcheck source=scripts/builds.sh
. "$here/../../scripts/builds.sh"
supervise "${#programs[@]}" 600 "$@"

lockkeeper=$(realpath "$1") target=$(realpath -m "${CARGO_TARGET_DIR:-$here/../../target}")
python=${CLIENT_VENV:-$target/python/venv}/bin/python
classpath=${CLIENT_CLASSPATH:-$target/java/*:$target/java/lib/*}
[ -n "${CLIENT_VENV:-}" ] || "$here/../../clients/python/build.sh"
[ -n "${CLIENT_CLASSPATH:-}" ] || "$here/../../clients/java/build.sh"
"$here/../../clients/typescript/build.sh"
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

mkdir "$work/node_modules"
ln -s "$target/typescript/package" "$work/node_modules/lockkeeper"
ln -s "$target/typescript/node_modules/@types" "$work/node_modules"

for program in "${programs[@]}"; do
  case $program in
    *.py)
      "$python" -m mypy --strict --no-error-summary --cache-dir "$target/released/mypy" "$program"
      run_with_server "$python" "$program"
      ;;
    *.java)
      quick_javac -Xlint:all,-path,-deprecation -Werror -d "$work" -cp "$classpath" "$program"
      run_with_server java "${QUICK_JVM[@]}" -cp "$work:$classpath" Main
      ;;
    *.go)
      # With -race, the build shares the compiled packages of the client's own tests.
      # The go command raises the module's Go version to the client's, so it gets a copy of go.mod.
      cp "$(dirname "$program")/go.mod" "$work"
      go build -C "$(dirname "$program")" -modfile "$work/go.mod" -mod=mod -race -buildvcs=false \
        -o "$work/go-program"
      GORACE=atexit_sleep_ms=0 run_with_server "$work/go-program"
      ;;
    *.mts)
      cp "$program" "$work"
      (cd "$work" && "$target/typescript/node_modules/.bin/tsc" --strict --skipLibCheck \
        --module nodenext --target esnext --lib esnext --types node main.mts)
      run_with_server node "$work/main.mjs"
      ;;
  esac
  echo "PASSED 1 FAILED 0: ${program#"$here"/}"
done
