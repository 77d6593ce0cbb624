#!/bin/bash
# Generates five clients from openapi.json with default options, and runs each against a server:
# generators.sh SERVER_BIN. Requires Java, Maven, Go, Node.js and Python.
set -euo pipefail
# shellcheck source=compat/http/lib.sh
. "$(dirname "$0")/lib.sh"
supervise 5 1200 "$@"
spec=$root/docs/reference/openapi.json
PATH=$work/venv/bin:$PATH

install_generators() {
  python3 -m venv "$work/venv"
  pip install --quiet --no-compile openapi-generator-cli==7.29.0 openapi-python-client==0.29.1 \
    urllib3==2.8.1 python-dateutil==4.0.0
}

generate() {
  JAVA_TOOL_OPTIONS=${QUICK_JVM[*]} quietly openapi-generator-cli generate -i "$spec" -g "$1" -o .
}

build_java() {
  generate java
  cp "$here/clients/Check.java" src/main/java
  quietly mvn --batch-mode compile dependency:copy-dependencies -DincludeScope=runtime
}

build_go() {
  generate go
  mkdir cmd
  cp "$here/clients/check.go" cmd
  go build -buildvcs=false -o check ./cmd
}

build_typescript() {
  generate typescript-fetch
  cp "$here/clients/check.ts" .
  quietly npm install --prefix . typescript@7.1.2 @types/node@26.6.13
  node_modules/.bin/tsc --strict --skipLibCheck --types node --module commonjs check.ts
}

build_python() {
  generate python
  cp "$here/clients/check_python.py" check.py
}

build_httpx() {
  quietly openapi-python-client generate --path "$spec"
  cp "$here/clients/check_httpx.py" lockkeeper-client/check.py
}

build() {
  rm -rf "${work:?}/$1"
  mkdir "$work/$1"
  cd "$work/$1"
  "build_$1"
}

when_changed "$work/venv/.installed" "$0" -- install_generators
for client in java go typescript python httpx; do
  when_changed "$work/$client.built" "$0" "$spec" "$here/clients" -- build $client
done
run_suite generators
