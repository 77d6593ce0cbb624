#!/bin/bash
# Type-checks and builds the package into target/typescript/package, and its conformance agent into
# target/conformance/typescript-agent. Does nothing if the sources have not changed.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$here/../.." && pwd)
# shellcheck source=scripts/builds.sh
. "$root/scripts/builds.sh"
target=${CARGO_TARGET_DIR:-$root/target}
mkdir -p "$target"/{typescript,conformance}
cd "$target/typescript"
agent=$root/clients/conformance/typescript/agent.mjs
launcher=../conformance/typescript-agent

install_tools() {
  cp "$here"/tools/package{,-lock}.json .
  quietly npm ci --no-audit --no-fund --ignore-scripts --prefer-offline
}

# Builds in another directory, because agents may be starting from the previous build.
build() {
  rm -rf next
  mkdir -p next/clients/typescript
  cp "$root"/{package.json,LICENSE-*} "$agent" next
  cp -r "$here"/{src,tools,tsconfig.json} next/clients/typescript
  node_modules/.bin/tsc --project next/clients/typescript
  node next/clients/typescript/tools/embed-worker.mjs
  cat > next/launcher << 'END'
#!/bin/sh
exec node "$(dirname "$0")/../typescript/package/agent.mjs"
END
  chmod +x next/launcher
  rm -rf package
  mv next package
  mv package/launcher "$launcher"
}

when_changed .installed "$here"/tools/package{,-lock}.json -- install_tools
[ -x "$launcher" ] || : > .built
when_changed .built "$here"/{build.sh,src,tools,tsconfig.json} \
  "$root/package.json" "$agent" -- build
