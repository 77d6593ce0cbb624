#!/bin/bash
# Tests the web console in headless Chromium: run.sh PROGRAM [MODE].
#
#   --scale   Instead of the tests, times the list and the search with 100,000 locks.
#   --image   Instead of the tests, writes docs/images/console.png.
#   --jobs    Instead of the tests, writes docs/images/jobs.png.
#
# SCREENSHOTS=DIR saves a screenshot of each page. CHROMIUM overrides the browser found on PATH.
set -euo pipefail
# shellcheck source=compat/console/lib.sh
. "$(dirname "$0")/lib.sh"
supervise "$([ -n "${2:-}" ] && echo 1 || echo 30)" 1200 "$@"

usage() { echo "usage: $0 PROGRAM [--scale | --image | --jobs]" >&2; exit 2; }
program=$(command -v "${1:-}") || usage
for tool in node npm ip unshare nsenter faketime "${CHROMIUM:=chromium}"; do
  command -v "$tool" > /dev/null || { echo "$tool is missing: install it" >&2; exit 1; }
done
CHROMIUM=$(command -v "$CHROMIUM")
export CHROMIUM README_IMAGE=$root/docs/images/console.png
[ -z "${SCREENSHOTS:-}" ] || SCREENSHOTS=$(realpath -m "$SCREENSHOTS")

enter_copy run
work=$PWD
mkdir -p "$work/bin"
ln -sfn "$(realpath "$program")" "$work/bin/lockkeeper"
case ${2:-} in
  '') entry=(--test --test-concurrency=3 tests/*.js) ;;
  --scale) entry=(tools/scale.js) ;;
  --image) entry=(tools/readme-image.js) ;;
  --jobs) entry=(tools/jobs-image.js) ;;
  *) usage ;;
esac

# The path is short, because it contains Unix sockets. All processes end with the PID namespace.
home=$(mktemp -d -t lockkeeper-console.XXXXXX)
trap 'rm -rf "$home"' EXIT
isolated unshare --pid --fork --kill-child --mount-proc \
  env -i HOME="$home" TMPDIR="$home" PATH="$work/bin:$PATH" LANG=C.UTF-8 CHROMIUM="$CHROMIUM" \
  SCREENSHOTS="${SCREENSHOTS:-}" README_IMAGE="$README_IMAGE" \
  support/network.sh node --test-reporter=spec "${entry[@]}" 2>&1 | tee results.log || status=$?
awk '
  NF == 3 && $2 ~ /^(pass|fail|cancelled|skipped)$/ { n[$2] = $3 }
  END {
    printf "PASSED %d FAILED %d SKIPPED %d\n", n["pass"], n["fail"] + n["cancelled"], n["skipped"]
  }
' results.log
exit "${status:-0}"
