#!/bin/bash
# Tests the package in a clean Debian root that systemd-nspawn boots with a private network:
# deb.sh DEB STAGE
#
# STAGE is the output of stage.sh, from which the test builds a newer revision to upgrade to.
set -euo pipefail
# shellcheck source=packaging/tests/checks.sh
. "$(dirname "$0")/checks.sh"
supervise 12 1200 "$@"
deb=${1:?usage: deb.sh DEB STAGE}
stage=${2:?usage: deb.sh DEB STAGE}
require_root

scratch=$(mktemp -d "$work/test.XXXXXX")
root=$scratch/root
nspawn='' init='' cgroups=()

inside() {
  nsenter --target "$init" --all --root --wd env -i PATH=/usr/sbin:/usr/bin HOME=/root "$@"
}

finish() {
  local status=$? cgroup
  if [ -n "$nspawn" ]; then
    [ "$status" = 0 ] || inside journalctl --no-pager --lines=40 || true
    kill -KILL "${init:-$nspawn}" || true
    wait "$nspawn" || true
  fi
  for cgroup in "${cgroups[@]}"; do find "$cgroup" -depth -type d -delete || true; done
  rm -rf --one-file-system "$scratch"
}
trap finish EXIT
trap 'exit 1' INT TERM HUP

find_init() {
  init=$(pgrep --parent "$nspawn" --exact systemd)
}

boot() {
  local options=(--quiet --boot --register=no --private-network --link-journal=no --console=pipe)
  local hierarchy
  # Without systemd on the host, nspawn uses its caller's cgroup, so give it a temporary one.
  if [ ! -d /run/systemd/system ]; then
    options+=(--keep-unit)
    for hierarchy in /sys/fs/cgroup{,/systemd,/unified}; do
      [ -e "$hierarchy/cgroup.procs" ] || continue
      cgroups+=("$hierarchy/lockkeeper-test-$$")
      mkdir "${cgroups[-1]}"
    done
  fi
  (
    for hierarchy in "${cgroups[@]}"; do echo "$BASHPID" > "$hierarchy/cgroup.procs"; done
    exec systemd-nspawn "${options[@]}" --machine "lockkeeper-test-$$" --directory "$root"
  ) &
  nspawn=$!
  eventually find_init
  find_init
  eventually inside systemctl is-active multi-user.target
}

property() { inside systemctl show --value --property "$1" lockkeeper; }
has_failed() { [ "$(property ActiveState)" = failed ]; }
has_restarted() { [ "$(property NRestarts) $(property ActiveState)" = "1 active" ]; }
admin() { inside lockkeeper --url unix:/var/lib/lockkeeper/admin.sock "$@"; }
holder_tokens() { admin who job --output json | grep -Eo '"token": *"?[0-9]+' | tr -dc '0-9\n'; }

lintian --fail-on error,warning --tag-display-limit 0 --allow-root "$deb"
passed "lintian reports no errors or warnings"

mkdir "$root"
tar -xf "$(debian_root systemd --include=systemd,dbus,adduser,tzdata)" -C "$root"
cp "$deb" "$root/root/old.deb"
"$repository/packaging/deb/package.sh" "$stage" "$scratch" 2
mv "$scratch"/lockkeeper_*.deb "$root/root/new.deb"
boot

inside dpkg --install /root/old.deb
for file in man/man1/lockkeeper{,-server}.1.gz bash-completion/completions/lockkeeper \
  zsh/vendor-completions/_lockkeeper fish/vendor_completions.d/lockkeeper.fish; do
  test -s "$root/usr/share/$file" || die "/usr/share/$file is missing"
done
expect_licences "$root/usr/share/doc/lockkeeper/THIRD-PARTY-LICENSES.gz"
expect_equal "the unit's state" "$(property ActiveState) $(property UnitFileState)" \
  "inactive disabled"
passed "installation neither starts nor enables the server"

expect_equal "systemd-analyze's output" \
  "$(inside systemd-analyze verify --man=no lockkeeper.service 2>&1)" ""
inside systemd-analyze security --offline=true --threshold=20 lockkeeper.service | tail -n 1
passed "the unit is valid, and its exposure level is at most 2.0"

inside lockkeeper cert new /root/cluster.pem
inside install -g lockkeeper -m 640 /root/cluster.pem /etc/lockkeeper/cluster.pem
expect_status 1 inside systemctl start lockkeeper
eventually has_failed
expect_equal "exit status and restarts" "$(property ExecMainStatus) $(property NRestarts)" "78 0"
expect_equal "the data directory's content" "$(ls -A "$root/var/lib/lockkeeper")" ""
passed "an unconfigured server fails once and writes no data"

sed -i 's/^cluster = .*/cluster = ["1=192.0.2.1:2380", "2=peer:2382", "3=peer:2383"]/' \
  "$root/etc/lockkeeper/lockkeeper.toml"
echo 'network = "wan"' >> "$root/etc/lockkeeper/lockkeeper.toml"
echo "192.0.2.1 peer" >> "$root/etc/hosts"
echo 'advertise_peer = "192.0.2.1:2380"' >> "$root/etc/lockkeeper/lockkeeper.toml"
nsenter --target "$init" --net ip address add 192.0.2.1/32 dev lo
inside systemctl enable --now lockkeeper
passed "the first server of a new cluster starts without a quorum"

for id in 2 3; do
  inside mkdir "/root/data$id"
  inside systemd-run --quiet --unit "peer$id" lockkeeper server --id "$id" \
    --config /etc/lockkeeper/lockkeeper.toml --data-dir "/root/data$id" \
    --listen "192.0.2.1:237$id" --listen-peer "192.0.2.1:238$id" --advertise-peer "peer:238$id"
done
eventually admin lock --wait 5s job -- true
eventually admin cluster transfer 1
inside systemctl stop lockkeeper
expect_equal "the unit's result" "$(property Result)" success
eventually inside journalctl --unit lockkeeper --grep "transferred leadership"
inside systemctl start lockkeeper
passed "the leader transfers its leadership on systemctl stop"

inside systemctl kill --signal HUP lockkeeper
eventually has_restarted
passed "systemd restarts the server after SIGHUP"

# Without server 3, the quorum depends on the server that the upgrade restarts.
eventually admin lock --wait 5s job -- true
inside systemctl stop peer3
eventually admin lock --wait 5s job -- true
# shellcheck disable=SC2016 # The job's shell expands the variable.
inside lockkeeper --url unix:/var/lib/lockkeeper/admin.sock lock --ttl 60s job -- sh -c \
  'echo "$LOCKKEEPER_TOKEN" > /root/token; until [ -e /root/done ]; do sleep 0.1; done' &
holder=$!
eventually test -s "$root/root/token"
old_pid=$(property MainPID)
inside dpkg --install /root/new.deb
expect_equal "the unit's state" "$(property ActiveState)" active
[ "$(property MainPID)" != "$old_pid" ] || die "the upgrade did not restart the server"
eventually admin lock --wait 5s other -- true
expect_equal "the fencing token" "$(holder_tokens)" "$(cat "$root/root/token")"
expect_status 75 admin try job -- true
touch "$root/root/done"
wait "$holder"
admin lock --wait 10s job -- true
passed "an upgrade restarts the server, and a client of the replaced binary keeps its lock"

inside systemctl stop lockkeeper
mv "$root/var/lib/lockkeeper" "$root/root/data1"
inside dpkg --install /root/new.deb
expect_equal "the unit's state" "$(property ActiveState)" inactive
passed "an upgrade does not start a stopped server"

expect_status 1 inside systemctl start lockkeeper
inside systemctl stop lockkeeper
test ! -e "$root/var/lib/lockkeeper" || die "the missing data directory was recreated"
mv "$root/root/data1" "$root/var/lib/lockkeeper"
passed "a missing data directory is not recreated"

inside systemctl start lockkeeper
pid=$(property MainPID)
inside dpkg --remove lockkeeper
expect_status 1 inside test -e "/proc/$pid"
test -s "$root/etc/lockkeeper/lockkeeper.toml"
passed "removal stops the server and keeps its configuration"

output=$(inside dpkg --purge lockkeeper)
grep -q "keeping the lock data in /var/lib/lockkeeper" <<< "$output" || die "no notice in: $output"
test -s "$root/var/lib/lockkeeper/identity"
test ! -e "$root/etc/lockkeeper/lockkeeper.toml"
passed "purging keeps the lock data and says so"
