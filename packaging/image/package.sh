#!/bin/bash
# Builds the image from the Dockerfile and the output of stage.sh: package.sh STAGE OUT_DIR
#
# Requires root, but no container engine or registry: mmdebstrap creates the base image.
set -euo pipefail
# shellcheck source=packaging/common.sh
. "$(dirname "$0")/../common.sh"
stage=$(realpath "${1:?usage: package.sh STAGE OUT_DIR}")
output=${2:?usage: package.sh STAGE OUT_DIR}
require_root

version=$(version_of "$stage/bin/lockkeeper")
base=$(debian_root image --include=tzdata)
build=$(mktemp -d "$work/image.XXXXXX")
trap 'rm -rf "$build"' EXIT
buildah=(buildah --root "$build/storage" --runroot "$build/run" --storage-driver vfs)

container=$("${buildah[@]}" from scratch)
"${buildah[@]}" add --quiet "$container" "$base" /
"${buildah[@]}" config --env PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "$container"
"${buildah[@]}" commit --quiet --rm "$container" localhost/base > /dev/null

# buildah keeps the health check only in Docker's format.
"${buildah[@]}" build --quiet --format docker --isolation chroot --pull-never \
  --build-arg BASE_IMAGE=localhost/base --build-context "stage=$stage" \
  --label "org.opencontainers.image.version=$version" --tag localhost/lockkeeper \
  --file "$repository/Dockerfile" "$repository" > /dev/null
"${buildah[@]}" inspect --type image localhost/lockkeeper > "$build/inspect.json"
"${buildah[@]}" push --quiet localhost/lockkeeper "oci:$build/layout:$version"

python3 "$repository/packaging/image/finish_layout.py" "$build/layout" "$build/inspect.json" \
  "localhost/lockkeeper:$version"
tar --create --sort=name --owner=0 --group=0 --numeric-owner --directory "$build/layout" \
  --file "$output/lockkeeper-$version-linux-$(uname -m).oci.tar" \
  blobs index.json manifest.json oci-layout
