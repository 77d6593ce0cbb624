#!/bin/bash
# Builds today's etcd and a Consul from their Go modules, once:
#
#   build.sh DIRECTORY      leaves etcd, etcdctl, etcdutl and consul in DIRECTORY/bin
#   build.sh DIRECTORY etcd the same without consul
#
# Five to fifteen minutes on two cores, then at once. Needs Go 1.27.
set -euo pipefail
etcd=3.6.17
# The last line of Consul under a licence for open source.
consul=1.14.11
into=$(mkdir -p "$1" && cd "$1" && pwd)
command -v go > /dev/null || { echo "go is missing (https://go.dev/dl)" >&2; exit 1; }
mkdir -p "$into/bin"
export GOFLAGS=-mod=mod

if [ ! -x "$into/bin/etcd-$etcd" ] || [ ! -x "$into/bin/etcdutl" ]; then
  echo "building etcd $etcd"
  # Its module has replacements, which `go install` refuses.
  source=$into/etcd-$etcd
  rm -rf "$source"; mkdir -p "$source"; cd "$source"
  go mod init lockkeeper/etcd 2> /dev/null
  go get -tool go.etcd.io/etcd/{server,etcdctl,etcdutl}/v3@v$etcd > /dev/null 2>&1
  go build -trimpath -o "$into/bin/etcdctl" go.etcd.io/etcd/etcdctl/v3
  go build -trimpath -o "$into/bin/etcdutl" go.etcd.io/etcd/etcdutl/v3
  go build -trimpath -o "$into/bin/etcd-$etcd" go.etcd.io/etcd/server/v3
  ln -sf "etcd-$etcd" "$into/bin/etcd"
fi

if [ "${2:-}" != etcd ] && [ ! -x "$into/bin/consul-$consul" ]; then
  echo "building Consul $consul"
  module=github.com/hashicorp/consul source=$into/consul-$consul
  rm -rf "$source"
  cp -r "$(go mod download -json "$module@v$consul" | sed -n 's/^\t"Dir": "\(.*\)",\{0,1\}$/\1/p')" "$source"
  chmod -R u+w "$source"; cd "$source"
  # Modules within the module aren't in its archive: their published versions are taken.
  for part in api sdk proto-public; do go mod edit -dropreplace "$module/$part"; done
  go build -trimpath -ldflags '-s -w' -o "$into/bin/consul-$consul" .
  ln -sf "consul-$consul" "$into/bin/consul"
  cd "$into"; rm -rf "$source"
fi
