#!/bin/bash
# Tests the Spring Boot starter in real applications. See README.md.
#
#   run.sh SERVER_BIN [--short | PATTERN...]
#   run.sh --build-only
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
# shellcheck source=scripts/checks.sh
. "$here/../../scripts/checks.sh"
# shellcheck source=scripts/builds.sh
. "$here/../../scripts/builds.sh"
if [ "${1:-}" != --build-only ]; then
  supervise 1 "$([ "${2:-}" = --short ] && echo 900 || echo 6000)" "$@"
  if [ ! -x "${1:-}" ]; then echo "usage: $0 SERVER_BIN [--short | PATTERN...]" >&2; exit 64; fi
fi
unset "${!LOCKKEEPER_@}"
"$here/../../examples/spring-batch/build.sh"
python3 -B -u "$here/suite.py" "$@"
