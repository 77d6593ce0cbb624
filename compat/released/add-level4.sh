#!/bin/bash
# Creates level4.tar.gz and level4.backup: a cluster with records that never expire, and three jobs
# that failed at one time, missed the next, and completed the third. Takes up to three minutes.
#
#   add-level4.sh BINARY RELEASE_DIRECTORY
# shellcheck source=compat/released/add-common.sh
. "$(dirname "$0")/add-common.sh"

read -r client peer < <(free_ports 2)
start_server "$client" "$peer"

retry "$lockkeeper" once forever --keep forever -- echo receipt
"$lockkeeper" once default -- echo receipt

# run_jobs TIME STATUS: at the given Unix time, runs each job with a command that exits with STATUS.
run_jobs() {
  local job
  sleep $(($1 - EPOCHSECONDS))
  for job in unrepaired acknowledged 'repaired --self-repairing'; do
    # shellcheck disable=SC2086 # The job may have an option.
    "$lockkeeper" once $job --schedule '* * * * *' --tz UTC --again -- \
      sh -c "echo output; echo errors >&2; exit $2" || [ $? = "$2" ]
  done
}
failed=$((EPOCHSECONDS / 60 * 60 + 60))
run_jobs $((failed + 1)) 3
run_jobs $((failed + 121)) 0
"$lockkeeper" once mark-completed acknowledged --until "$(date -u -d @$failed +%FT%TZ)" --yes

"$lockkeeper" cluster snapshot "$work/backup"
kill $!
wait $!
install -m 644 "$work/backup" "$release/level4.backup"
archive data level4.tar.gz
