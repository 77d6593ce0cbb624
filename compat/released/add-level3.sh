#!/bin/bash
# Creates the fixtures of a restore with --retire:
#
#   level3.tar.gz, level3.backup   the restored cluster, with imported keys, a marked run, a closed
#                                  restore gap and an attended lock
#   level3.handle                  the HTTP API's handle of that lock
#   level3-old.tar.gz              the old cluster, before it learns of its retirement
#   level3-retired.tar.gz          the old cluster afterwards
#
#   add-level3.sh BINARY RELEASE_DIRECTORY
# shellcheck source=compat/released/add-common.sh
. "$(dirname "$0")/add-common.sh"

read -r client peer old_client old_peer < <(free_ports 4)
mkdir "$work/old"
old=("$lockkeeper" server --insecure --id 1 --data-dir "$work/old"
  --listen "127.0.0.1:$old_client" --listen-peer "127.0.0.1:$old_peer")

has_level_3() { "$lockkeeper" cluster status | grep -E 'feature level ([3-9]|[1-9][0-9])'; }
post() { curl --silent --show-error --fail "http://127.0.0.1:$client/api/v1/$1" --data "$2"; }

"${old[@]}" &
export LOCKKEEPER_URL=lockkeeper://127.0.0.1:$old_client
retry has_level_3
"$lockkeeper" once before --keep 3000d -- echo receipt
id=$("$lockkeeper" cluster status | grep -m 1 -oE '[0-9a-f]{32}')
"$lockkeeper" cluster snapshot "$work/old.backup"
kill $!
wait $!
archive old level3-old.tar.gz

"$lockkeeper" cluster restore "$work/old.backup" --data-dir "$work/data" --retire "$id" \
  --clients-are-stopped
start_server "$client" "$peer"
retry has_level_3
"$lockkeeper" once mark-completed imported --result '"by hand"' --yes
"$lockkeeper" once trust --yes
"$lockkeeper" once marked --schedule @yearly --tz UTC --keep 3000d --replayed-exit-code 0 \
  -- false || [ $? = 1 ]
"$lockkeeper" once mark-completed marked --yes

handle=$(post open '{"host":"app1","ttl_ms":3600000}' | grep -oE 'lkh1_[^"]+')
post acquire '{"handle":"'"$handle"'","name":"deploy","ttl_ms":3600000,"purpose":"release 8.2"}'
echo "$handle" > "$release/level3.handle"

"$lockkeeper" cluster snapshot "$work/backup"
install -m 644 "$work/backup" "$release/level3.backup"
# The old server's return would restart the grace period, so the restored cluster is saved first.
kill $!
wait $!
archive data level3.tar.gz

"$lockkeeper" server --insecure --id 1 --data-dir "$work/data" \
  --listen "127.0.0.1:$client" --listen-peer "127.0.0.1:$peer" &
status=0
timeout 60 "${old[@]}" || status=$?
[ "$status" = 78 ]
archive old level3-retired.tar.gz
