#!/bin/bash
# The life of a lease, with curl alone: grant, attach a key, renew, revoke.
#
#   ENDPOINT=http://127.0.0.1:2379 lease.sh
set -euo pipefail
post() { curl --silent --show-error --fail "$ENDPOINT/v3/$1" --data "$2"; }
# Prints a number of an answer; nothing if it is 0.
field() { sed -n "s/.*\"$1\":\"\([0-9]*\)\".*/\1/p"; }
key=$(printf /locks/by-curl | base64)

lease=$(post lease/grant '{"TTL": 60}' | field ID)
post kv/put "{\"key\": \"$key\", \"lease\": \"$lease\"}" > /dev/null
test "$(post kv/range "{\"key\": \"$key\"}" | field lease)" = "$lease"
test "$(post lease/keepalive "{\"ID\": \"$lease\"}" | field TTL)" = 60
post lease/revoke "{\"ID\": \"$lease\"}" > /dev/null
left=$(post kv/range "{\"key\": \"$key\"}" | field count)
test -z "$left"
echo "the key went with its lease"
