# shellcheck shell=bash
# Assertions shared by the artifact tests. A failed assertion ends the test.

# shellcheck source=packaging/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/../common.sh"
# shellcheck source=scripts/checks.sh
. "$repository/scripts/checks.sh"

# passed DESCRIPTION: reports a test in the format that `supervise` counts.
passed() {
  echo "PASSED 1 FAILED 0: $1"
}

# expect_equal WHAT ACTUAL EXPECTED
expect_equal() {
  [ "$2" = "$3" ] || die "$1 is '$2', expected '$3'"
}

# expect_status STATUS COMMAND...
expect_status() {
  local status=0
  "${@:2}" || status=$?
  expect_equal "the exit status of '${*:2}'" "$status" "$1"
}

# eventually COMMAND...: repeats COMMAND until it succeeds, for up to 60 s.
eventually() {
  local deadline=$((SECONDS + 60)) output
  until output=$("$@" 2>&1); do
    [ "$SECONDS" -lt "$deadline" ] || die "'$*' did not succeed within 60 s: $output"
    sleep 0.2
  done
}

# expect_licences FILE: checks that FILE covers Rust crates and the C code that they bundle.
expect_licences() {
  local holder
  for holder in "Tokio Contributors" "Jason Evans" "BoringSSL" "fiat-crypto"; do
    zgrep -q "$holder" "$1" || die "$1 does not mention $holder"
  done
}
