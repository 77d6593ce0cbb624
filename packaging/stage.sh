#!/bin/bash
# Lays out the files that all artifacts share, as under /usr: stage.sh BINARY DIRECTORY
set -euo pipefail
# shellcheck source=packaging/common.sh
. "$(dirname "$0")/common.sh"
binary=$(realpath "${1:?usage: stage.sh BINARY DIRECTORY}")
stage=${2:?usage: stage.sh BINARY DIRECTORY}
umask 022

mkdir -p "$stage"/{bin,share/{man/man1,bash-completion/completions}} \
  "$stage"/share/{zsh/site-functions,fish/vendor_completions.d}
install --strip "$binary" "$stage/bin/lockkeeper"
program=$stage/bin/lockkeeper
"$program" man "$stage/share/man/man1"
"$program" completion bash > "$stage/share/bash-completion/completions/lockkeeper"
"$program" completion zsh > "$stage/share/zsh/site-functions/_lockkeeper"
"$program" completion fish > "$stage/share/fish/vendor_completions.d/lockkeeper.fish"
"$repository/packaging/licences/collect.sh" "$stage/share/doc/lockkeeper"
install -m 644 "$repository/docs/lockkeeper.example.toml" "$stage/share/doc/lockkeeper"
