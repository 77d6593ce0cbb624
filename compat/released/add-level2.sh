#!/bin/bash
# Creates level2.tar.gz, level2.backup and level2.handle: a cluster with a run-once limit, a
# registered job, resolved jobs and a detached lock, and the handle file of that lock.
#
#   add-level2.sh BINARY RELEASE_DIRECTORY
# shellcheck source=compat/released/add-common.sh
. "$(dirname "$0")/add-common.sh"

read -r client peer < <(free_ports 2)
start_server "$client" "$peer"

retry "$lockkeeper" cluster once-limit 2GiB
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
archive data level2.tar.gz
