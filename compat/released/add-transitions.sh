#!/bin/bash
# Creates transitions.gz by running a release's `core` tests with record_transitions.rs.
#
#   add-transitions.sh COMMIT
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
commit=$1 work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

git -C "$here/../.." archive "$commit" | tar -x --touch -C "$work"
cd "$work/crates/core"
cp "$here/record_transitions.rs" src
cp "$here/extra_transitions.rs" tests
echo 'mod record_transitions;' >> src/lib.rs
sed -i '/pub fn apply(/a crate::record_transitions::record(self, at, command);' \
  src/machine/dispatch.rs
tests=(--test scripts --test model)
[ ! -d tests/it ] || tests=(--test it)
TRANSITIONS=$work/transitions cargo test --quiet --locked --lib "${tests[@]}" \
  --test extra_transitions -- --skip fuzz:: --test-threads=1
gzip --best --no-name < "$work/transitions" > "$here/$commit/transitions.gz"
