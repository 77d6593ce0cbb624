#!/bin/bash
# Creates a release's fixtures with etcd keys, leases and users, `once` records and access rules.
#
#   add-records.sh BINARY RELEASE_DIRECTORY
set -euo pipefail
lockkeeper=$1 release=$2 work=$(mktemp -d) server=''
kill_server() {
  [ -z "$server" ] || { kill -KILL "$server" && wait "$server"; } 2> /dev/null || true
  server=''
}
trap 'kill_server; rm -rf "$work"' EXIT

read -r client peer < <(python3 "$(dirname "$0")/../../bench/ports.py" 2)
"$lockkeeper" cert new "$work/cluster.pem"
mkdir "$work/data"
"$lockkeeper" server --id 1 --etcd --data-dir "$work/data" --tls "$work/cluster.pem" \
  --listen "127.0.0.1:$client" --listen-peer "127.0.0.1:$peer" &
server=$!
curl --silent --fail --retry 60 --retry-delay 1 --retry-all-errors "http://127.0.0.1:$client/readyz"
export LOCKKEEPER_URL=unix:$work/data/admin.sock ETCDCTL_ENDPOINTS=127.0.0.1:$client

"$lockkeeper" access allow anyone admin '*'
"$lockkeeper" access token ci operate deploy > /dev/null
for value in 1 2 3; do etcdctl put app/config "value $value"; done
etcdctl put app/Grüße straße
etcdctl put app/deleted x
etcdctl del app/deleted
etcdctl put app/leased x --lease "$(etcdctl lease grant 3600 | cut -d' ' -f2)"
for account in root:root reader:app; do
  etcdctl user add "${account%:*}:fixture"
  etcdctl role add "${account#*:}"
  etcdctl user grant-role "${account%:*}" "${account#*:}"
done
etcdctl role grant-permission app --prefix read app/
etcdctl auth enable
"$lockkeeper" access withdraw anyone '*'
"$lockkeeper" access allow anyone read '*'
"$lockkeeper" -q once charge/1 --keep 400d -- echo "receipt 1"
"$lockkeeper" -q once charge/2 -- false || [ $? = 1 ]

"$lockkeeper" cluster snapshot "$work/backup"
kill_server
install -m 644 "$work/backup" "$release/records.backup"
tar -C "$work" --exclude admin.sock -czSf "$release/records.tar.gz" data
