#!/bin/bash
# Prints the directory of MySQL's programs, which it installs from conda-forge.
set -eu

prefix=$(realpath -m "${CARGO_TARGET_DIR:-$(dirname "$0")/../../target}/tools/mysql")
if [ ! -x "$prefix/bin/mysqld" ]; then
    micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge \
        mysql-server=8.4 mysql-client=8.4 >&2
fi
echo "$prefix/bin"
