#!/bin/bash
# Lints and builds the Curator and go-zookeeper lock clients of the interoperation tests.
#
#   clients.sh DIRECTORY    writes go-lock, the Java classes and their class-path to DIRECTORY
set -euo pipefail
# shellcheck source=/dev/null
. "$(dirname "$0")/../zookeeper/lib.sh"
out=$(mkdir -p "$1" && realpath "$1")
jars "$COMPAT/jars.txt"
need javac default-jdk-headless
need go golang-go
# The excluded warnings concern the jars, not the source.
quick_javac -Xlint:all,-path,-classfile -Werror -d "$out" -cp "$JARS/*" "$ROOT/compat/engines/curator/CuratorLock.java"
echo "$out:$JARS/*" > "$out/class-path"
cd "$COMPAT/go"
go vet ./lock
go build -o "$out/go-lock" ./lock
