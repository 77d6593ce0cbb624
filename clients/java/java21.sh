#!/bin/bash
# Prints the path of a Java 21 executable: from JAVA21_HOME, or else installed from conda-forge.
set -eu

if [ -z "${JAVA21_HOME:-}" ]; then
    tools=${CARGO_TARGET_DIR:-$(dirname "$0")/../../target}/tools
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
            --channel conda-forge openjdk=21 >&2
    fi
fi
echo "$JAVA21_HOME/bin/java"
