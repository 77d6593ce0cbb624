#!/bin/bash
# Creates level1.tar.gz: a data directory with Consul keys, a Consul session, a scheduled job that
# was retried, and history files.
#
#   add-level1.sh BINARY RELEASE_DIRECTORY
# shellcheck source=compat/released/add-common.sh
. "$(dirname "$0")/add-common.sh"

read -r client peer consul < <(free_ports 3)
start_server "$client" "$peer" --consul "127.0.0.1:$consul"

# store PATH BODY: retries until the server has started and raised its feature level.
store() {
  curl --silent --fail --retry 60 --retry-delay 1 --retry-all-errors --request PUT --data "$2" \
    "http://127.0.0.1:$consul/v1/$1"
}
for value in one two; do store kv/app/config $value; done
id=$(store session/create '{"Name":"leader","TTL":"1h","LockDelay":"3s"}' | cut -d'"' -f4)
store "kv/app/leader?flags=42&acquire=$id" node-a

job=("$lockkeeper" once yearly --schedule @yearly --tz Europe/Berlin --keep 3000d
  --replayed-exit-code 0)
"${job[@]}" -- false || [ $? = 1 ]
"${job[@]}" --again -- echo report
# Holds of 1 s or more are stored in a separate history file.
"$lockkeeper" lock past --purpose 'release 8.2' -- sleep 1.5

kill $!
wait $!
archive data level1.tar.gz
