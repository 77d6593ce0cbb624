# shellcheck shell=bash
# Setup shared by run.sh and lint.sh.

# shellcheck source=compat/etcd/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../etcd/lib.sh"
# shellcheck source=scripts/builds.sh
. "$root/scripts/builds.sh"
here=$root/compat/console

install_packages() {
  cp "$here"/package{,-lock}.json .
  npm ci --no-audit --no-fund --ignore-scripts --loglevel=error > /dev/null
}

# enter_copy NAME: copies the sources to target/console/NAME, and changes to that directory. Node.js
# finds the packages in its parent.
enter_copy() {
  rm -rf "$target/console/$1"
  mkdir -p "$target/console/$1"
  cd "$target/console" || exit
  when_changed .installed "$here"/package{,-lock}.json -- install_packages
  cd "$1" || exit
  cp -r "$here"/{support,tests,tools,eslint.config.js} .
  cp "$root/crates/server/src/web/assets/console.js" .
}
