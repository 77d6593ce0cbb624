#!/bin/bash
# Type-checks and lints the client, and runs its quick tests against SERVER_BIN. --full adds the
# tests of faults, TLS, installation and the guide's examples, which need git and openssl.
#
#   check.sh SERVER_BIN [--full]
set -euo pipefail
case $#:${2:-} in
  1: | 2:--full) ;;
  *) echo "usage: $0 SERVER_BIN [--full]" >&2; exit 64 ;;
esac
here=$(cd "$(dirname "$0")" && pwd)
REPOSITORY=$(cd "$here/../.." && pwd)
LOCKKEEPER_BIN=$(realpath "$1")
export REPOSITORY LOCKKEEPER_BIN
# shellcheck source=scripts/builds.sh
. "$REPOSITORY/scripts/builds.sh"
"$here/build.sh"

# The tests run in a copy of the package, where they can import it by name.
output=$(realpath "${CARGO_TARGET_DIR:-$REPOSITORY/target}/typescript")
copy=$(mktemp -d "$output/check.XXXXXX")
trap 'rm -rf "$copy"' EXIT
cd "$copy"
cp -r ../package/. "$here"/{test,tools/eslint.config.mjs} "$REPOSITORY"/bench/typescript/*.mjs .

# Without --config, ESLint would also load the package's own copy of the configuration.
when_changed ../.linted . ../.installed -- \
  ../node_modules/.bin/eslint --config eslint.config.mjs --max-warnings 0 . &
linter=$!
tests=(test/quick/*.mjs)
[ $# = 1 ] || tests+=(test/slow/*.mjs)
status=0
node --test --test-reporter=spec --test-concurrency=1 --test-timeout=180000 "${tests[@]}" ||
  status=1
wait "$linter" || status=1
exit "$status"
