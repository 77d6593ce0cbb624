#!/bin/bash
# Builds the .tar.gz from the output of stage.sh: tarball.sh STAGE OUT_DIR
set -euo pipefail
# shellcheck source=packaging/common.sh
. "$(dirname "$0")/common.sh"
stage=${1:?usage: tarball.sh STAGE OUT_DIR}
output=${2:?usage: tarball.sh STAGE OUT_DIR}

name=lockkeeper-$(version_of "$stage/bin/lockkeeper")-linux-$(uname -m)
tar --create --sort=name --owner=0 --group=0 --numeric-owner \
  ${SOURCE_DATE_EPOCH:+"--mtime=@$SOURCE_DATE_EPOCH"} \
  --directory "$stage" --transform "s,^,$name/," bin share | gzip -9n > "$output/$name.tar.gz"
