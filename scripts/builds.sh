# shellcheck shell=bash
# Settings and caching shared by the scripts that build clients and install tools.

# Maven, javac and most tests exit before the optimizing compiler or a parallel collector pays off.
QUICK_JVM=(-XX:TieredStopAtLevel=1 -XX:+UseSerialGC)
export MAVEN_OPTS=${MAVEN_OPTS:-${QUICK_JVM[*]}} PIP_DISABLE_PIP_VERSION_CHECK=1

quick_javac() { javac "${QUICK_JVM[@]/#/-J}" "$@"; }

# quietly COMMAND...: prints the output of COMMAND only if it fails.
quietly() {
  local output status=0
  output=$(mktemp)
  "$@" > "$output" 2>&1 || status=$?
  [ "$status" = 0 ] || { cat "$output"; echo "failed in $PWD: $*"; } >&2
  rm "$output"
  return "$status"
}

# when_changed STAMP INPUT... -- COMMAND...
#
# Runs COMMAND unless it last succeeded with the same arguments and the same contents of the INPUT
# files and directories. A suite can therefore request a build whose output other suites are using.
# Do not call this function in a condition, which would disable `set -e` in COMMAND.
when_changed() (
  set -eo pipefail
  stamp=$1 inputs=()
  while shift && [ "$1" != -- ]; do inputs+=("$1"); done
  shift
  mkdir -p "$(dirname "$stamp")"
  exec 9>> "$stamp"
  # macOS has no flock, and only concurrent callers need it.
  if command -v flock > /dev/null; then flock 9; fi
  state=$(find "${inputs[@]}" -type f ! -name '*.pyc' -exec cksum {} + | LC_ALL=C sort | cksum)
  [ "$(cat "$stamp")" != "$state $*" ] || exit 0
  : > "$stamp"
  "$@" 9>&-
  echo "$state $*" > "$stamp"
)
