#!/bin/bash
# Runs the suites named, or all of them; ends with a line for each, and the sum.
#
#   all.sh [--short] [kazoo kazoo-3 client-rs curator zkcli words go node examples fence differential]
#
# --short is for every change: all kinds of clients, less of each, several suites at a time, and only the
# output of those that fail.
. "$(dirname "$0")/lib.sh"
server_command
SHORT= AT_ONCE=1
if [ "${1:-}" = --short ]; then
  SHORT=1 AT_ONCE=3; shift
  export KAZOO_FILES=${KAZOO_FILES:-test_client.py test_lock.py test_watchers.py}
  export CURATOR_SERVERS=${CURATOR_SERVERS:-1} DIFFERENTIAL=${DIFFERENTIAL:---cases 200 --seed 9}
  # Below the ports that the other suites draw from.
  export KAZOO_PORTS=${KAZOO_PORTS:-$((10000 + RANDOM % 200 * 20))}
  # What several of them need is fetched once, before they start.
  jars; venv kazoo-client kazoo==2.11.0 > /dev/null || exit 2
fi
SUITES=("$@")
if [ $# = 0 ]; then
  SUITES=(kazoo curator zkcli words go node examples fence differential)
  [ -n "$SHORT" ] || SUITES+=(kazoo-3 client-rs)
fi

# run SUITE: leaves its output in all-SUITE.txt, and its exit code and seconds in all-SUITE.end.
run() {
  local command begin=$SECONDS out=$COMPAT_WORK/all-$1
  case $1 in
    kazoo-3) command="env KAZOO_SERVERS=3 KAZOO_FILES= $COMPAT/kazoo/run.sh";;
    examples) command=$COMPAT/examples.sh;;
    differential) command=$COMPAT/probe/run.sh;;
    *) command=$COMPAT/$1/run.sh;;
  esac
  rm -f "$out.end"
  if [ -n "$SHORT" ]; then
    $command > "$out.txt" 2>&1
  else
    echo "== $1 ($SERVER)"
    (set -o pipefail; $command 2>&1 | tee "$out.txt")
  fi
  echo "$? $((SECONDS - begin))" > "$out.end"
}
for suite in "${SUITES[@]}"; do
  while [ "$(jobs -rp | wc -l)" -ge $AT_ONCE ]; do wait -n; done
  if [ -n "$SHORT" ]; then run "$suite" & else run "$suite"; fi
done
wait

code=0 all_passed=0 all_failed=0 all_skipped=0 failed_suites=
echo "== $SERVER"
for suite in "${SUITES[@]}"; do
  out=$COMPAT_WORK/all-$suite
  result=1 seconds=0
  [ -e "$out.end" ] && read -r result seconds < "$out.end"
  read -r passed failed skipped < <(grep -a '^PASSED' "$out.txt" | awk '{p += $2; f += $4; s += $6} END {print p + 0, f + 0, s + 0}')
  line="$passed passed, $failed failed, $skipped skipped"
  [ "$result" = 2 ] && line="DID NOT RUN: $(grep -a '^cannot run' "$out.txt" | tail -1)"
  # A suite that ends badly, or without having counted anything, has failed whatever it counted.
  if [ "$result" != 0 ] || [ "$passed" = 0 ]; then
    code=1; [ "$failed" = 0 ] && failed=1
    failed_suites+=" $suite"
    [ -n "$SHORT" ] && { echo "-- $suite said:"; tail -n 200 "$out.txt"; echo "--"; }
  fi
  printf '%-14s %s (%d s)\n' "$suite" "$line" "$seconds"
  all_passed=$((all_passed + passed)) all_failed=$((all_failed + failed)) all_skipped=$((all_skipped + skipped))
done
echo "$all_passed passed, $all_failed failed, $all_skipped skipped${failed_suites:+; failed suites:$failed_suites}"
exit $code
