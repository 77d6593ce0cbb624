#!/bin/bash
# Runs test.sh with a timeout and a minimum test count: `make portable`. These checks need GNU
# tools, so run test.sh directly on macOS.
set -euo pipefail
# shellcheck source=scripts/checks.sh
. "$(dirname "$0")/../../scripts/checks.sh"
supervise 20 3600 "$@"
"$(dirname "$0")/test.sh" | awk '{ print } /^=+ [0-9]+ passed/ { print "PASSED", $2, "FAILED 0" }'
