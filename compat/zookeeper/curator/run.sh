#!/bin/bash
# Curator 5.9's recipes, each by a program of ours (Recipes.java), in quiet and in trouble; then whether 5.5 and 5.9
# keep the addresses that they were given (Addresses.java).
#
#   SERVER=zookeeper|lockkeeper   which server (lib.sh)
#   CURATOR_SERVERS=1,3           how many servers, one run each
#   CURATOR_ONLY=InterProcess     only the recipes with this in their name; Addresses: only that
. "$(dirname "$0")/../lib.sh"
# 4 address tests; per cluster, 20 recipes in 4 scenarios (5 with a leader change) and 2 other tests.
# The 2 other tests ignore the filter, so a filtered run must pass more than those.
expected=4 filtered=1
for size in $(tr , ' ' <<<"${CURATOR_SERVERS:-1,3}"); do
  expected=$((expected + (size == 1 ? 82 : 102))) filtered=$((filtered + 2))
done
case ${CURATOR_ONLY:-} in '') ;; Addresses) expected=4;; *) expected=$filtered;; esac
supervise $expected 3600
jars; need javac default-jdk-headless; need openssl openssl
LATEST=$JARS
jars "$COMPAT/curator/jars-5.5.txt"
EARLIER=$JARS JARS=$LATEST
server_command
OUT=$COMPAT_WORK/curator-classes
mkdir -p "$OUT"
quick_javac -nowarn -d "$OUT" -cp "$JARS/*" "$COMPAT"/curator/*.java || die "the program does not compile"
clean() { find "$COMPAT_WORK" -maxdepth 1 -name 'curator-[0-9]*' -exec rm -rf {} +; }
run() { java -Xmx512m "${QUICK_JVM[@]}" -cp "$@"; }
QUIET=-Dorg.slf4j.simpleLogger.defaultLogLevel=off

# certificates DIRECTORY: an authority, and certificates of it for server and client.
certificates() {
  local who
  openssl req -x509 -newkey rsa:2048 -nodes -days 2 -keyout "$1/ca.key" -out "$1/ca.pem" -subj /CN=ca.test
  for who in server client; do
    openssl req -newkey rsa:2048 -nodes -keyout "$1/$who.key" -out "$1/$who.csr" -subj "/CN=$who"
    openssl x509 -req -in "$1/$who.csr" -CA "$1/ca.pem" -CAkey "$1/ca.key" -CAcreateserial -days 2 \
      -out "$1/$who.crt" -extfile <(echo subjectAltName=IP:127.0.0.1,DNS:localhost)
    cat "$1/$who.key" "$1/$who.crt" > "$1/$who.pem"
  done
}

clean
code=0
if [ "${CURATOR_ONLY:-}" != Addresses ]; then
  run "$OUT:$JARS/*" $QUIET Main "${CURATOR_SERVERS:-1,3}" "${CURATOR_ONLY:-}" || code=1
fi
if [ "${CURATOR_ONLY:-Addresses}" = Addresses ]; then
  export TLS_DIR=$COMPAT_WORK/curator-tls
  rm -rf "$TLS_DIR"; mkdir -p "$TLS_DIR"
  certificates "$TLS_DIR" 2> "$TLS_DIR/log" || die "certificates can't be made: $TLS_DIR/log"
  others=$(find "$LATEST" -name '*.jar' ! -name 'curator-*' -printf '%p:')
  run "$OUT:$EARLIER/*:$others" $QUIET Addresses || code=1
  run "$OUT:$LATEST/*" $QUIET Addresses || code=1
fi
[ $code = 0 ] && clean
exit $code
