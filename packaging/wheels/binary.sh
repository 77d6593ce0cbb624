#!/bin/bash
# Packages the staged binary as the wheel lockkeeper-bin: binary.sh STAGE OUTPUT
set -euo pipefail
# shellcheck source=packaging/common.sh
. "$(dirname "$0")/../common.sh"
stage=${1:?usage: binary.sh STAGE OUTPUT} output=${2:?usage: binary.sh STAGE OUTPUT}

binary=$stage/bin/lockkeeper
version=$(version_of "$binary")
# LOCKKEEPER_BIN can need a later glibc than a binary from packaging/binary.sh.
glibc=$({ echo 17; objdump -T "$binary" | sed -n 's/.*GLIBC_2\.\([0-9]*\).*/\1/p'; } | sort -n | tail -1)
root=$work/wheel-bin
name=$root/lockkeeper_bin-$version

rm -rf "$root"
install -D "$binary" "$name.data/scripts/lockkeeper"
install -D -m 644 -t "$name.dist-info/licenses" "$stage"/share/doc/lockkeeper/*LICENSE*
cat > "$name.dist-info/METADATA" << END
Metadata-Version: 2.4
Name: lockkeeper-bin
Version: $version
Summary: The server and command line of Lockkeeper, a distributed lock service.
License-Expression: MIT OR Apache-2.0
END
cat > "$name.dist-info/WHEEL" << END
Wheel-Version: 1.0
Generator: lockkeeper
Root-Is-Purelib: false
Tag: py3-none-manylinux_2_${glibc}_$(uname -m)
END
"$(python_tools wheel wheel==0.48.0)/wheel" pack --dest-dir "$output" "$root"
