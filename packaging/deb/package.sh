#!/bin/bash
# Builds the .deb from the output of stage.sh: package.sh STAGE OUT_DIR [DEBIAN_REVISION]
#
# The maintainer is DEBFULLNAME and DEBEMAIL, or else the author of the last commit.
set -euo pipefail
# shellcheck source=packaging/common.sh
. "$(dirname "$0")/../common.sh"
stage=${1:?usage: package.sh STAGE OUT_DIR [DEBIAN_REVISION]}
output=${2:?usage: package.sh STAGE OUT_DIR [DEBIAN_REVISION]}
umask 022

# Debian sorts 1.0~rc1 before 1.0.
version=$(version_of "$stage/bin/lockkeeper" | tr - '~')-${3:-1}
name=${DEBFULLNAME:-$(git -C "$repository" log -1 --format=%an)}
email=${DEBEMAIL:-$(git -C "$repository" log -1 --format=%ae)}

build=$(mktemp -d "$work/deb.XXXXXX")
trap 'rm -rf "$build"' EXIT
source=$build/source
cp -r "$repository/packaging/deb" "$source"
cp -r "$stage" "$source/usr"
cp "$repository/CHANGELOG.md" "$source"
mv "$source"/usr/share/zsh/{site-functions,vendor-completions}
# debian/copyright replaces Lockkeeper's own licence files.
cat "$source/usr/share/doc/lockkeeper/LICENSE-MIT" >> "$source/debian/copyright"
rm "$source"/usr/share/doc/lockkeeper/LICENSE-{MIT,APACHE}

{
  printf 'Source: lockkeeper\nMaintainer: %s <%s>\n' "$name" "$email"
  cat "$source/debian/control.in"
} > "$source/debian/control"
cat > "$source/debian/changelog" << END
lockkeeper ($version) unstable; urgency=medium

  * See changelog.gz for the changes in this release.

 -- $name <$email>  $(date -uR -d "@${SOURCE_DATE_EPOCH:-$(date +%s)}")
END

(cd "$source" && dpkg-buildpackage --build=binary --no-sign --no-pre-clean) > "$build/log" 2>&1 ||
  { cat "$build/log" >&2; die "dpkg-buildpackage failed"; }
cp "$build"/lockkeeper_*.deb "$output"
