#!/bin/sh
# Lints, tests and builds the Java client. The tests start servers from SERVER_BIN.
# They run on the default JVM and on Java 21, from JAVA21_HOME or else from conda-forge.
set -eu

if [ $# -ne 1 ] || [ ! -x "$1" ]; then
    echo "usage: $0 SERVER_BIN (the path of a lockkeeper executable)" >&2
    exit 64
fi
LOCKKEEPER_BIN=$(cd "$(dirname "$1")" && pwd)/$(basename "$1")
export LOCKKEEPER_BIN
here=$(cd "$(dirname "$0")" && pwd)

if [ -z "${JAVA21_HOME:-}" ]; then
    tools=${CARGO_TARGET_DIR:-$here/../../target}/tools
    mkdir -p "$tools"
    prefix=$(cd "$tools" && pwd)/jdk21
    JAVA21_HOME=$prefix/lib/jvm
    if ! "$JAVA21_HOME/bin/java" -version >/dev/null 2>&1; then
        if ! command -v micromamba >/dev/null; then
            echo "Java 21 is required: set JAVA21_HOME, or install micromamba" >&2
            exit 1
        fi
        rm -rf "$prefix"
        micromamba create --yes --quiet --prefix "$prefix" --override-channels \
            --channel conda-forge openjdk=21
    fi
fi
exec "$here/build.sh" "-Djava21=$JAVA21_HOME/bin/java" verify
