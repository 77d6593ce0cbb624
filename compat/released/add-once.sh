#!/bin/bash
# Creates once.tar.gz: a data directory in which a release's client library and server have stored
# the test vectors of the `once` encoding.
#
#   add-once.sh COMMIT
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
commit=$1 root=$here/../.. work=$(mktemp -d) server=''
trap '[ -z "$server" ] || kill "$server"; rm -rf "$work"' EXIT

lockkeeper=$("$here/build.sh" "$commit")
git -C "$root" archive "$commit" | tar -x --touch -C "$work"
install -D "$here/store_once.rs" "$work/crates/lockkeeper/examples/store_once.rs"

read -r client peer < <(python3 "$root/bench/ports.py" 2)
mkdir "$work/once"
"$lockkeeper" server --insecure --id 1 --data-dir "$work/once" \
  --listen "127.0.0.1:$client" --listen-peer "127.0.0.1:$peer" &
server=$!
# Without `float_roundtrip`, parsing would change some of the vectors' floats.
(cd "$work" && LOCKKEEPER_URL=lockkeeper://127.0.0.1:$client cargo run --quiet --locked \
  --package lockkeeper --example store_once --features serde_json/float_roundtrip) \
  < "$root/crates/types/testdata/once-inputs.jsonl"
kill "$server"
wait "$server"
server=''
tar -C "$work" --exclude admin.sock -czSf "$here/$commit/once.tar.gz" once
