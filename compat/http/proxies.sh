#!/bin/bash
# Runs the nginx and HAProxy settings of docs/guides/http.md in front of three servers:
# proxies.sh SERVER_BIN. Uses the proxies in PATH, or else unpacks the Debian packages.
set -euo pipefail
# shellcheck source=compat/http/lib.sh
. "$(dirname "$0")/lib.sh"
supervise 19 600 "$@"
PATH=$PATH:$work/proxies

# unpack PROGRAM LIBRARY_PACKAGE...: installing the package would start a system service.
unpack() (
  mkdir -p "$work/proxies"
  cd "$work/proxies"
  quietly apt-get download "$@"
  for package in *.deb; do dpkg -x "$package" .; done
  rm ./*.deb
  printf '#!/bin/bash\nLD_LIBRARY_PATH=%q exec %q "$@"\n' \
    "$PWD/usr/lib/$(uname -m)-linux-gnu" "$PWD/usr/sbin/$1" > "$1"
  chmod +x "$1"
)

command -v nginx > /dev/null || unpack nginx
command -v haproxy > /dev/null || unpack haproxy liblua5.3-0 libopentracing{1,-c-wrapper0}
nginx -v
haproxy -v | sed -n 1p
run_suite proxies
