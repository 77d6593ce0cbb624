#!/bin/bash
# Tests the image and the Compose file without a container engine: image.sh OCI_ARCHIVE
set -euo pipefail
# shellcheck source=packaging/tests/checks.sh
. "$(dirname "$0")/checks.sh"
supervise 6 900 "$@"
archive=$(realpath "${1:?usage: image.sh OCI_ARCHIVE}")
require_root

scratch=$(mktemp -d "$work/test.XXXXXX")
trap 'rm -rf --one-file-system "$scratch"' EXIT
cd "$scratch"

for transport in oci-archive docker-archive; do
  skopeo inspect --config --raw "$transport:$archive" > "$transport.json"
  grep -q '"Healthcheck"' "$transport.json" || die "the $transport has no health check"
done
skopeo copy --quiet "oci-archive:$archive" oci:layout:image
umoci raw unpack --image layout:image root
expect_licences root/usr/share/doc/lockkeeper/THIRD-PARTY-LICENSES
passed "the archive is readable in the OCI and Docker formats, with its health check"

compose=$(find "$(conda_prefix docker-compose 5.5.1)" -name docker-compose -type f -print -quit)
"$compose" --file "$repository/packaging/image/compose.yaml" config --format json > compose.json
passed "Docker Compose accepts the Compose file"

PYTHONPATH=$repository/packaging/helm/tests \
  unshare --net --pid --fork --mount-proc --kill-child \
  sh -c 'mount -t tmpfs none /run && "$@"' sh python3 -B -u "$repository/packaging/tests/image.py"
