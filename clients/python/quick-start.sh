#!/bin/sh
# Installs the package in a new virtual environment outside the checkout, and runs the guide's
# quick start against a new server.
#
# Usage: quick-start.sh SERVER_BIN PIP_ARGUMENT...
set -eu

here=$(cd "$(dirname "$0")" && pwd)
server=$1
shift
work=$(mktemp -d)
pid=
trap '[ -z "$pid" ] || { kill "$pid"; wait "$pid"; }; rm -rf "$work"' EXIT
trap 'exit 130' INT TERM

python3 -m venv "$work/venv"
"$work/venv/bin/pip" install --quiet "$@"

awk '/^## / { in_section = ($0 == "## Quick start") }
     /^```$/ { in_code = 0 }
     in_code { print }
     in_section && /^```python$/ { in_code = 1 }' \
    "$here/../../docs/guides/python.md" >"$work/quick_start.py"

: >"$work/server.log"
"$server" dev --listen 127.0.0.1:0 >>"$work/server.log" 2>&1 &
pid=$!
tries=300
until url=$(grep -o -m 1 'lockkeeper://127.0.0.1:[0-9]*' "$work/server.log"); do
    tries=$((tries - 1))
    [ "$tries" -gt 0 ] || { cat "$work/server.log" >&2; exit 1; }
    sleep 0.1
done

cd "$work"
for _ in 1 2; do
    LOCKKEEPER_URL=$url venv/bin/python quick_start.py >>output
done
# Both runs deploy and print the receipt, and only the first run charges.
count() { grep -c "^$1" output || true; }
if [ "$(count deploying) $(count charging) $(count "{'receipt'")" != "2 1 2" ]; then
    echo "unexpected output from the quick start:" >&2
    cat output >&2
    exit 1
fi
