#!/bin/bash
# Installs the other services, builds the load generators and runs the comparison: `make bench`.
#
#   run.sh PROGRAM [OPTION...]     see main.py --help
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
# shellcheck source=/dev/null
. "$here/../../compat/zookeeper/lib.sh"
work=$TARGET_DIR/bench
mkdir -p "$work/bin" "$work/data"

"$ROOT/compat/engines/build.sh" "$TARGET_DIR/engines"
jars
probe
# Debian's redis-server package would also start a service.
if ! redis=$(command -v redis-server); then
  redis=$work/redis/bin/redis-server
  [ -x "$redis" ] || micromamba create -q -y -p "$work/redis" -c conda-forge redis-server ||
    die "install redis-server or micromamba"
fi
ln -sf "$redis" "$TARGET_DIR"/engines/bin/{etcd,etcdctl,consul} "$work/bin"
ln -sf "$(realpath "$1")" "$work/bin/lockkeeper"
cargo build --release --locked --manifest-path "$ROOT/bench/rust/Cargo.toml"
ln -sf "$TARGET_DIR/release/lockkeeper-load" "$work/bin/rust-load"
ln -sf "$PROBE" "$work/bin/zookeeper-load"
for name in etcd consul redis; do
  go build -C "$ROOT/bench/$name" -o "$work/bin/$name-load"
done
"$ROOT/clients/typescript/build.sh"
mkdir -p "$work/typescript"
cp "$ROOT"/bench/typescript/* "$work/typescript"
npm ci --prefix "$work/typescript" --no-audit --no-fund --ignore-scripts --prefer-offline --silent
ln -sfn "$TARGET_DIR/typescript/package" "$work/typescript/node_modules/lockkeeper"
mkdir -p "$work/java"
when_changed "$work/java/.built" "$ROOT"/bench/java "$ROOT"/clients/java/{,*/}{pom.xml,src/main} -- \
  quietly mvn -B -q -f "$ROOT/bench/java/reactor.xml" -Dmaven.test.skip -Dtarget.directory="$work/java" package
"$ROOT/clients/python/build.sh" --release
python=$(venv bench -r "$here/requirements.txt" -c "$ROOT/clients/python/requirements-dev.txt" \
  Django kazoo==2.11.0)/bin/python
"$python" -m pip install --quiet --no-index --force-reinstall "$TARGET_DIR"/python/wheels/*.whl

# Use default settings, and keep the data out of /tmp, where fsync may do nothing.
unset "${!LOCKKEEPER_@}" "${!ETCD_@}" "${!CONSUL_@}"
export PATH=$work/bin:$PATH LOCKKEEPER_BIN=$work/bin/lockkeeper
TMPDIR=${DATA:-$work/data} exec "$python" -B "$here/main.py" "$work" "$@"
