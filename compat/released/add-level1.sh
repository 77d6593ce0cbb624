#!/bin/bash
# Creates level1.tar.gz: a data directory with Consul keys, a Consul session, a scheduled job that
# was retried, and history files.
#
#   add-level1.sh BINARY RELEASE_DIRECTORY
set -euo pipefail
lockkeeper=$1 release=$2 work=$(mktemp -d)
trap 'jobs -p | xargs -r kill; wait; rm -rf "$work"' EXIT

read -r client peer consul < <(python3 "$(dirname "$0")/../../bench/ports.py" 3)
"$lockkeeper" server --id 1 --data-dir "$work/data" --consul "127.0.0.1:$consul" \
  --listen "127.0.0.1:$client" --listen-peer "127.0.0.1:$peer" &
export LOCKKEEPER_URL=lockkeeper://127.0.0.1:$client

# store PATH BODY: retries until the server has started and raised its feature level.
store() {
  curl --silent --fail --retry 60 --retry-delay 1 --retry-all-errors --request PUT --data "$2" \
    "http://127.0.0.1:$consul/v1/$1"
}
for value in one two; do store kv/app/config $value; done
id=$(store session/create '{"Name":"leader","TTL":"1h","LockDelay":"3s"}' | cut -d'"' -f4)
store "kv/app/leader?flags=42&acquire=$id" node-a

job=("$lockkeeper" once yearly --schedule @yearly --tz Europe/Berlin --keep 3000d)
"${job[@]}" -- false || [ $? = 1 ]
"${job[@]}" --again -- echo report
# Holds of 1 s or more are stored in a separate history file.
"$lockkeeper" lock past --purpose 'release 8.2' -- sleep 1.5

kill $!
wait $!
tar -C "$work" --exclude admin.sock -czSf "$release/level1.tar.gz" data
