# shellcheck shell=bash
# Shared by the add-levelN.sh scripts, whose arguments are BINARY and RELEASE_DIRECTORY.
set -euo pipefail
lockkeeper=$1 release=$2 work=$(mktemp -d)
trap 'jobs -p | xargs -r kill; wait; rm -rf "$work"' EXIT

free_ports() { python3 "$(dirname "$0")/../../bench/ports.py" "$1"; }

# start_server CLIENT_PORT PEER_PORT [OPTION...]: serves $work/data in the background.
start_server() {
  mkdir -p "$work/data"
  "$lockkeeper" server --insecure --id 1 --data-dir "$work/data" \
    --listen "127.0.0.1:$1" --listen-peer "127.0.0.1:$2" "${@:3}" &
  export LOCKKEEPER_URL=lockkeeper://127.0.0.1:$1
}

# retry COMMAND...: repeats a command that fails until the server is ready for it.
retry() {
  for _ in {1..60}; do
    if "$@"; then return; fi
    sleep 1
  done
  return 1
}

# archive DIRECTORY FILE: adds a directory of $work to the release.
archive() { tar -C "$work" --exclude admin.sock -czSf "$release/$2" "$1"; }
