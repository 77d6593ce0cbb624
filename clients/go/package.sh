#!/bin/bash
# Packs the module and its licences, without tests but with examples. The archive has the directory lockkeeper-go.
#
# Usage: package.sh ARCHIVE.tar.gz
set -eu

[ $# -eq 1 ] || { echo "usage: $0 ARCHIVE.tar.gz" >&2; exit 64; }
here=$(cd "$(dirname "$0")" && pwd)
staging=$(mktemp -d)
trap 'rm -rf "$staging"' EXIT

mkdir "$staging/lockkeeper-go"
cp -R "$here"/{go.mod,*.go,internal,lockkeepertest,../../LICENSE-*} "$staging/lockkeeper-go"
find "$staging" -name '*_test.go' ! -name example_test.go -delete
tar -czf "$1" -C "$staging" lockkeeper-go
