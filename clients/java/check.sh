#!/bin/sh
# Lints, tests and builds the Java client. The tests start servers from SERVER_BIN.
set -eu

if [ $# -ne 1 ] || [ ! -x "$1" ]; then
    echo "usage: $0 SERVER_BIN (the path of a lockkeeper executable)" >&2
    exit 64
fi
LOCKKEEPER_BIN=$(cd "$(dirname "$1")" && pwd)/$(basename "$1")
export LOCKKEEPER_BIN
exec "$(dirname "$0")/build.sh" verify
