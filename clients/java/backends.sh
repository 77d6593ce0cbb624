#!/bin/bash
# Tests the Java client on real ZooKeeper, etcd and Consul servers: `make java-backends`.
# The conformance tests use only the packaged jars, from a directory outside the checkout.
#
#   backends.sh SERVER_BIN
set -euo pipefail
if [ $# != 1 ] || [ ! -x "$1" ]; then echo "usage: $0 SERVER_BIN" >&2; exit 64; fi
server=$(realpath "$1")
cd "$(dirname "$0")/../.."
# shellcheck source=scripts/builds.sh
. scripts/builds.sh
target=$(realpath "${CARGO_TARGET_DIR:-target}")
unset "${!LOCKKEEPER_@}"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

clients/java/build.sh
LOCKKEEPER_BIN=$server KAZOO_PYTHON=$target/zookeeper/venv-kazoo-client/bin/python \
    quietly mvn --batch-mode --quiet --file clients/java/pom.xml \
    "-Dtarget.directory=$target/java" -DfailIfNoTests surefire:test@backends

install -D --strip "$server" "$work/bin/lockkeeper"
packaging/jars.sh "$work" "$work"
rm -r "${work:?}/bin" "$work"/lockkeeper-{junit,spring}-*.jar
cp "$target"/java/lib/*.jar "$work"
export CONFORMANCE_CLASSPATH="$work:$work/*"
quick_javac -d "$work" -cp "$CONFORMANCE_CLASSPATH" clients/conformance/Agent.java

# A backend has no revocation and no data of earlier releases, and cannot undo a job's start after
# its session has expired.
for backend in zookeeper etcd; do
    CONFORMANCE_BACKEND=$backend cargo test --workspace --locked --quiet --test nemesis -- \
        conformance::{locks,outages,once} --skip revocation --skip released --skip during_an_outage
done

mkdir "$work/noexec"
cat > "$work/Start.java" << 'END'
class Start {
    public static void main(String[] args) {
        lockkeeper.Lockkeeper.builder().url("etcd://127.0.0.1:1").connectLazy();
    }
}
END
# shellcheck disable=SC2016 # The inner shell expands the variables.
unshare --map-root-user --mount sh -c \
    'mount -t tmpfs -o noexec none "$1" && ! java "-Djava.io.tmpdir=$1" -cp "$2" "$3" 2>&1' \
    sh "$work/noexec" "$CONFORMANCE_CLASSPATH" "$work/Start.java" | grep 'not mounted with noexec'
