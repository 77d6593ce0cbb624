#!/bin/bash
# Tests `cargo install --git` and a git dependency on the library, both at the last commit. The
# builds run outside the checkout, so that .cargo/config.toml does not apply.
set -euo pipefail
root=$(cd "$(dirname "$0")/../.." && pwd)
# shellcheck source=scripts/checks.sh
. "$root/scripts/checks.sh"
supervise 3 3600 "$@"

commit=$(git -C "$root" rev-parse HEAD)
# shellcheck source=packaging/crates/clean-build.sh
. "$root/packaging/crates/clean-build.sh"
unset LOCKKEEPER_COMMIT LOCKKEEPER_URL
cd "$work"

fail() { echo "FAILED: $*" >&2; exit 1; }

cargo install --quiet --locked --debug --root "$work" --git "file://$root" --rev "$commit" \
  lockkeeper-cli

mkdir -p consumer/src
cp "$root/packaging/crates/consumer.rs" consumer/src/main.rs
cat > consumer/Cargo.toml << END
[package]
name = "consumer"
edition = "2024"

[dependencies]
lockkeeper = { git = "file://$root", rev = "$commit" }
tokio = { version = "1", features = ["macros", "rt"] }
END
(cd consumer && cargo build --quiet)

export HOME=$work XDG_STATE_HOME=$work XDG_CONFIG_HOME=$work
bin/lockkeeper dev --listen 127.0.0.1:0 > server.log 2>&1 &
server=$!
trap 'kill "$server" || true; wait "$server" || true; rm -rf "$work"' EXIT
for _ in {1..300}; do
  url=$(sed -n 's/^ *export LOCKKEEPER_URL=//p' server.log)
  [ -z "$url" ] || break
  sleep 0.1
done
[ -n "$url" ] || fail "the server printed no URL: $(cat server.log)"

first=$(bin/lockkeeper lock test --url "$url" -- printenv LOCKKEEPER_TOKEN)
[ "$first" -gt 0 ] || fail "the installed program printed the fencing token \"$first\""
second=$("$CARGO_TARGET_DIR/debug/consumer" "$url")
[ "$second" -gt "$first" ] || fail "the library got the fencing token $second after $first"
version=$(bin/lockkeeper --version)
[[ $version == *"(${commit:0:7}"* ]] || fail "\"$version\" does not show the commit $commit"
echo "PASSED 3 FAILED 0"
