#!/bin/bash
# Lints each package without features, and then with each of its features alone.
#
#   features.sh MANIFEST...
set -euo pipefail
# Users build the libraries without the flags in .cargo/config.toml.
export RUSTFLAGS=''
status=0
for manifest in "$@"; do
  mapfile -t features < <(sed -n '/^\[features\]/,/^\[/s/^\([a-z0-9_-]*\) *=.*/\1/p' "$manifest")
  [ "${#features[@]}" -gt 0 ] || { echo "$manifest has no features" >&2; exit 1; }
  for feature in '' "${features[@]}"; do
    echo "$manifest: ${feature:-no features}"
    cargo clippy --quiet --locked --manifest-path "$manifest" --no-default-features \
      --features "$feature" -- -D warnings || status=1
  done
done
exit "$status"
