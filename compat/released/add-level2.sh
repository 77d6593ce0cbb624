#!/bin/bash
# Creates level2.tar.gz, level2.backup and level2.handle: a cluster with a run-once limit, a
# registered job, resolved jobs and a detached lock, and the handle file of that lock.
#
#   add-level2.sh BINARY RELEASE_DIRECTORY
set -euo pipefail
lockkeeper=$1 release=$2 work=$(mktemp -d)
trap 'jobs -p | xargs -r kill; wait; rm -rf "$work"' EXIT

read -r client peer < <(python3 "$(dirname "$0")/../../bench/ports.py" 2)
"$lockkeeper" server --id 1 --data-dir "$work/data" \
  --listen "127.0.0.1:$client" --listen-peer "127.0.0.1:$peer" &
export LOCKKEEPER_URL=lockkeeper://127.0.0.1:$client

# The command fails until the server has started and raised its feature level.
for retries in {59..0}; do
  "$lockkeeper" cluster once-limit 2GiB && break
  [ "$retries" != 0 ]
  sleep 1
done
"$lockkeeper" once set-schedule registered --schedule '0 3 */2 * mon' --dialect kubernetes \
  --tz Asia/Tokyo --start-delay 30m
"$lockkeeper" once completed --input 1999 --keep 3000d -- echo receipt
for key in marked forgotten; do "$lockkeeper" once $key --keep 3000d -- false || [ $? = 1 ]; done
"$lockkeeper" once mark-completed marked --result '"by hand"' --yes
"$lockkeeper" once forget --prefix forgotten --interrupted --yes
"$lockkeeper" acquire deploy --ttl 1h --purpose 'release 8.2' --handle-file "$work/handle"

"$lockkeeper" cluster snapshot "$work/backup"
kill $!
wait $!
install -m 644 "$work/backup" "$release/level2.backup"
install -m 644 "$work/handle" "$release/level2.handle"
tar -C "$work" --exclude admin.sock -czSf "$release/level2.tar.gz" data
