#!/bin/bash
# Runs make targets, and prints the result and duration of each. Continues after a failure.
#
#   stages.sh [--jobs N] TARGET... [--beside TARGET...]
#
# By default, the targets run in order and their output is shown. With --jobs, N targets run at a
# time. The targets after --beside run concurrently with the others, in order and at low priority.
# The output of concurrent targets is saved in target/logs, and shown only if they fail.
set -uo pipefail
export STAGE_LOGS=${CARGO_TARGET_DIR:-target}/logs
mkdir -p "$STAGE_LOGS" || exit
# Keep the variables from make's command line, but not its options or its job server.
if [[ ${MAKEFLAGS:-} = *'-- '* ]]; then MAKEFLAGS="-- ${MAKEFLAGS#*-- }"; else unset MAKEFLAGS; fi
unset MFLAGS MAKELEVEL

# stage shown|logged TARGET
stage() {
  local log=$STAGE_LOGS/$2.log result=ok duration TIMEFORMAT='%0R s (CPU: %0U s user, %0S s system)'
  if [ "$1" = shown ]; then echo "=== $2"; exec 3>&1; else exec 3> "$log"; fi
  duration=$({ time make "$2" < /dev/null >&3 2>&1 3>&-; } 2>&1) || result=FAILED
  if [ $result = FAILED ] && [ "$1" = logged ]; then cat "$log"; fi
  echo "=== $2: $result in $duration"
  [ $result = ok ]
}

# run NICENESS JOBS shown|logged TARGET...
run() {
  nice -n "$1" xargs -r -n 1 -P "$2" bash -c "$(declare -f stage); stage \"\$@\"" - "$3" <<< "${*:4}"
}

jobs=1 output=shown targets=()
if [ "${1:-}" = --jobs ]; then jobs=${2:-} output=logged; shift 2; fi
while [ $# -gt 0 ] && [ "$1" != --beside ]; do targets+=("$1"); shift; done
[ ${#targets[@]} -gt 0 ] || { echo "$0: no target to run" >&2; exit 2; }

# Unlike `&`, a pipeline runs its commands concurrently without ignoring SIGINT.
{ run 19 1 logged "${@:2}" >&3 | run 0 "$jobs" "$output" "${targets[@]}"; } 3>&1
