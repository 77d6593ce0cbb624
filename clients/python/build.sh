#!/bin/bash
# Builds the wheel into target/python/wheels, and installs it with the development tools in the
# virtual environment target/python/venv. Does nothing if the sources have not changed.
#
# Usage: build.sh [--release]
set -eu

case "$*" in
    "") profile=dev ;;
    --release) profile=release ;;
    *) echo "usage: $0 [--release]" >&2; exit 64 ;;
esac

here=$(cd "$(dirname "$0")" && pwd)
# shellcheck source=scripts/builds.sh
. "$here/../../scripts/builds.sh"
target=${CARGO_TARGET_DIR:-$here/../../target}
mkdir -p "$target"
target=$(cd "$target" && pwd)
venv=$target/python/venv wheels=$target/python/wheels
stamp=$venv/.wheel

install_tools() {
    python3 -m venv "$venv"
    "$venv/bin/pip" install --quiet --requirement requirements-dev.txt
}

# The workspace's target directory already contains many of the dependencies.
build() {
    rm -f "$wheels"/lockkeeper-*.whl
    CARGO_TARGET_DIR=$target quietly "$venv/bin/maturin" build --profile "$1" \
        --interpreter "$venv/bin/python" --out "$wheels"
    "$venv/bin/pip" install --quiet --no-index --force-reinstall "$wheels"/lockkeeper-*.whl
}

cd "$here"
when_changed "$venv/.tools" requirements-dev.txt -- install_tools
# The user may have moved the wheel.
[ -n "$(compgen -G "$wheels/*.whl")" ] || : >"$stamp"
when_changed "$stamp" build.sh Cargo.* pyproject.toml requirements-dev.txt python src \
    ../../{.cargo,Cargo.toml,crates} -- build "$profile" "$(rustc --version)"
