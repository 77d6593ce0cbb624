#!/bin/sh
# Installs the committed package from a git URL, and runs the guide's quick start. This makes a
# complete release build, which takes several minutes.
#
# Usage: git-install.sh SERVER_BIN
set -eu

[ $# -eq 1 ] || { echo "usage: $0 SERVER_BIN" >&2; exit 64; }
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$here/../.." && pwd)
commit=$(git -C "$root" rev-parse HEAD)
"$here/quick-start.sh" "$1" --no-cache-dir "git+file://$root@$commit#subdirectory=clients/python"
