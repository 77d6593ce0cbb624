#!/bin/bash
# Lints the Go client and its conformance agent, and runs the quick tests with the race detector.
# --full adds the slow tests, and checks the macOS and Windows builds. Prints nothing on success.
#
# Usage: check.sh SERVER_BIN [--full]
set -eu

case "$#:${2:-}" in
  1:) tags= ;;
  2:--full) tags=full ;;
  *) echo "usage: $0 SERVER_BIN [--full]" >&2; exit 64 ;;
esac
LOCKKEEPER_BIN=$(cd "$(dirname "$1")" && pwd)/$(basename "$1")
export LOCKKEEPER_BIN
here=$(cd "$(dirname "$0")" && pwd)
# shellcheck source=scripts/builds.sh
. "$here/../../scripts/builds.sh"

cd "$here"
changes=$(gofmt -d . ../conformance/go 2>&1) || true
[ -z "$changes" ] || { echo "$changes" >&2; exit 1; }
# With -race, vet shares the tests' build of the standard library.
go vet -race -tags full ./...
[ "$(uname)" != Linux ] || go vet -C ../conformance/go -race .
# The tests mostly wait, so more of them run at once than there are processors.
quietly go test -race -count=1 -parallel 6 -timeout 5m -tags "$tags" ./...
if [ -n "$tags" ]; then
  for system in darwin windows; do GOOS=$system go build ./...; done
fi
