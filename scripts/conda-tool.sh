#!/bin/bash
# Prints the directory of a test server's programs, which it installs from conda-forge.
#
# Usage: conda-tool.sh mysql|redis
set -eu

case ${1:-} in
    mysql) packages=(mysql-server=8.4 mysql-client=8.4) program=mysqld ;;
    redis) packages=(redis-server) program=redis-server ;;
    *) echo "usage: $0 mysql|redis" >&2; exit 64 ;;
esac
prefix=$(realpath -m "${CARGO_TARGET_DIR:-$(dirname "$0")/../target}/tools/$1")
if [ ! -x "$prefix/bin/$program" ]; then
    micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge \
        "${packages[@]}" >&2
fi
echo "$prefix/bin"
