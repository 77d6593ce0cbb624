#!/bin/bash
# Checks the tarball's contents, and runs its binary on glibc 2.17: tarball.sh TARBALL
set -euo pipefail
# shellcheck source=packaging/tests/checks.sh
. "$(dirname "$0")/checks.sh"
supervise 3 600 "$@"
require_root

scratch=$(mktemp -d "$work/test.XXXXXX")
trap 'rm -rf "$scratch"' EXIT
root=$scratch/root
mkdir -p "$root"/{usr/local,proc,dev,tmp}
tar -xzf "${1:?usage: tarball.sh TARBALL}" --strip-components=1 --keep-directory-symlink -C "$root/usr/local"
binary=$root/usr/local/bin/lockkeeper

test -s "$root/usr/local/share/man/man1/lockkeeper.1" || die "the man page is missing"
expect_licences "$root/usr/local/share/doc/lockkeeper/THIRD-PARTY-LICENSES"
expect_equal "the number of symbol tables" "$(readelf -S "$binary" | grep -c '\.symtab')" 0
passed "the tarball contains a stripped binary, man pages and licences"

newest=$(readelf --version-info "$binary" | grep -o 'GLIBC_[0-9.]*' | sort -V | tail -n 1)
[ "$(printf '%s\n' "$newest" GLIBC_2.17 | sort -V | tail -n 1)" = GLIBC_2.17 ] ||
  die "the binary requires $newest; build it with packaging/binary.sh"
passed "the binary requires no symbol newer than glibc 2.17"

# The root contains only the old glibc. The embedded server, the supervisor and the guardian all
# run in it, and end with the PID namespace. This glibc has no getrandom(), so the program reads the
# random devices.
platform=linux-$(uname -m | sed s/x86_64/64/)
sysroot=$(conda_prefix "sysroot_$platform" 2.17)/$(uname -m)-conda-linux-gnu/sysroot
mkdir "$root/lib64"
cp -a "$sysroot"/lib64/*.so* "$root/lib64"
ln -s lib64 "$root/lib"
test -e "$root/lib64/libc-2.17.so"
# shellcheck disable=SC2016 # The inner shell expands these.
output=$(unshare --net --pid --fork --kill-child --mount sh -ec '
  mount -t proc proc "$1/proc"
  for device in null random urandom; do
    touch "$1/dev/$device"
    mount --bind "/dev/$device" "$1/dev/$device"
  done
  env -i HOME=/tmp "$(command -v chroot)" "$1" "$2" --local lock job -- "$2" --local who job
' sh "$root" /usr/local/bin/lockkeeper)
grep -qi token <<< "$output" || die "the lock has no holder: $output"
passed "a server and a client run on glibc 2.17"
