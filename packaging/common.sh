# shellcheck shell=bash
# Paths and helpers shared by the packaging scripts.

repository=$(realpath "$(dirname "${BASH_SOURCE[0]}")/..")
# Holds tools, cached Debian roots and intermediate files.
work=$(realpath -m "${CARGO_TARGET_DIR:-$repository/target}/packaging")
mkdir -p "$work"

die() {
  echo "${0##*/}: $*" >&2
  exit 1
}

require_root() {
  [ "$(id -u)" = 0 ] || die "this script requires root"
}

# version_of BINARY: prints the version without the commit.
version_of() {
  "$1" --version | cut -d ' ' -f 2
}

# shellcheck disable=SC2034 # The scripts that build for other systems use it.
zig=ziglang==0.17.1
# shellcheck disable=SC2034
zigbuild=cargo-zigbuild==0.25.1

# python_tools NAME REQUIREMENT...: installs programs from PyPI, and prints their directory.
python_tools() {
  local bin=$work/tools/$1/bin
  [ -x "$bin/pip" ] || python3 -m venv "${bin%/*}"
  "$bin/pip" install --quiet --disable-pip-version-check "${@:2}" >&2 || die "cannot install $1"
  echo "$bin"
}

# conda_prefix NAME VERSION [OTHER...]: installs conda-forge packages if necessary, and prints their
# prefix.
conda_prefix() {
  local prefix=$work/tools/$1-$2
  if [ ! -e "$prefix/.complete" ]; then
    command -v micromamba > /dev/null || die "micromamba is required to install $1"
    micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge \
      "$1=$2" "${@:3}" >&2 || die "cannot install $1"
    touch "$prefix/.complete"
  fi
  echo "$prefix"
}

# debian_root NAME MMDEBSTRAP_OPTION...: prints the path of a tar file with a Debian 12 root.
# The file is cached for one day, so that a release picks up security updates.
debian_root() {
  local tar
  tar=$work/roots/$1-$(cksum <<< "$*" | cut -d ' ' -f 1).tar
  shift
  mkdir -p "$work/roots"
  if [ ! -e "$tar" ] || [ -n "$(find "$tar" -mtime +0)" ]; then
    # shellcheck disable=SC2016 # mmdebstrap passes the root as $1.
    mmdebstrap --quiet --format=tar --variant=apt "$@" \
      --customize-hook='rm -f "$1/etc/resolv.conf" "$1/etc/hostname"' \
      bookworm "$tar.partial" >&2 || die "cannot create a Debian root"
    mv "$tar.partial" "$tar"
  fi
  echo "$tar"
}
