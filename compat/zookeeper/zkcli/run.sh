#!/bin/bash
# zkCli.sh (org.apache.zookeeper.ZooKeeperMain of 3.9.5) through session.txt; what it prints must be what it
# prints of a real ZooKeeper (golden.txt), but for what transcript.py masks.
#
#   SERVER=zookeeper|lockkeeper   which server (lib.sh)
#   RECORD=1                      with SERVER=zookeeper: writes golden.txt anew
. "$(dirname "$0")/../lib.sh"
supervise 171 900
need python3 python3
jars; server_command
start_server zkcli -Dzookeeper.enforceQuota=true
# Without JLine the client reads its standard input line by line and prints no prompts.
CLASSES=$(ls "$JARS"/*.jar | grep -v jline | tr '\n' :)
# The JVM would print a warning into the transcript if Netty used sun.misc.Unsafe.
cli() { java -Xmx128m -XX:TieredStopAtLevel=1 -cp "$CLASSES" -Dorg.slf4j.simpleLogger.defaultLogLevel=off \
  -Dio.netty.noUnsafe=true org.apache.zookeeper.ZooKeeperMain -server "127.0.0.1:$PORT" "$@"; }
OUT=$COMPAT_WORK/zkcli-$SERVER.txt
COMMANDS=$(grep -v -e '^#' -e '^$' "$COMPAT/zkcli/session.txt")
# `quit` ends the JVM even if its event thread has not printed all events. The last one is "Closed".
quit() {
  for _ in $(seq 1200); do grep -q '^WatchedEvent state:Closed' "$OUT.raw" && break; sleep 0.1; done
  echo quit
}
: > "$OUT.raw"
{ n=0; while IFS= read -r line; do n=$((n + 1)); printf '%s\nstat /===%s\n' "$line" "$n"; done <<<"$COMMANDS"; quit; } |
  timeout --foreground 600 bash -c "$(declare -f cli); CLASSES='$CLASSES' PORT=$PORT; cli -waitforconnection" 2>&1 |
  tee "$OUT.raw" | python3 "$COMPAT/zkcli/transcript.py" "$COMPAT/zkcli/session.txt" > "$OUT"
statuses=${PIPESTATUS[*]}
[ "$statuses" = "0 0 0 0" ] || { echo "FAILED: exit statuses of the session pipeline: $statuses"; exit 1; }
# One command each, as scripts use it: what is printed, and the exit code.
once() {
  echo "\$ zkCli.sh $*"
  # An event can be printed in the middle of a line.
  cli "$@" 2>&1 | sed -Ez 's/\n(WATCHER::|WatchedEvent [^\n]*)\n//g' | grep -v -e '^Connecting to' -e '^$' | sed 's/^/  /'
  echo "  exit ${PIPESTATUS[0]}"
}
{ once ls /; once create /once x; once get /once; once get /none; once delete /once; once nonsense; } >> "$OUT"
if [ -n "${RECORD:-}" ]; then
  [ "$SERVER" = zookeeper ] || die "only a real ZooKeeper is recorded: SERVER=zookeeper"
  cp "$OUT" "$COMPAT/zkcli/golden.txt"
fi
total=$(grep -c '^[>$] ' "$COMPAT/zkcli/golden.txt")
if diff -u "$COMPAT/zkcli/golden.txt" "$OUT"; then echo "PASSED $total FAILED 0 SKIPPED 0"; exit 0; fi
# How many commands have another answer: the transcripts cut at the commands and compared one by one.
python3 - "$COMPAT/zkcli/golden.txt" "$OUT" <<'P'
import re, sys
cut = [re.split(r"(?m)^(?=[>$] |events:)", open(name).read())[1:] for name in sys.argv[1:]]
failed = sum(a != b for a, b in zip(*cut)) + abs(len(cut[0]) - len(cut[1]))
print("PASSED %d FAILED %d SKIPPED 0" % (len(cut[0]) - failed, failed))
P
exit 1
