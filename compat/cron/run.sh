#!/bin/bash
# Runs the documented crontab lines under Debian's cron on two hosts, against three TLS servers:
# `make cron`. Each host and server has its own network namespace. Needs root, and takes 9 minutes.
#
# Usage: compat/cron/run.sh LOCKKEEPER WORK_DIRECTORY
set -euo pipefail
# shellcheck source=scripts/checks.sh
. "$(dirname "$0")/../../scripts/checks.sh"
supervise 2 900 "$@"
# shellcheck source=compat/cron/nights.sh
. "$(dirname "$0")/nights.sh"

fail() { echo "cron: FAILED: $*; see $work" >&2; exit 1; }

# wait_for SECONDS DESCRIPTION COMMAND...
wait_for() {
  local deadline=$((SECONDS + $1)) what=$2
  shift 2
  until "$@" > /dev/null 2>&1; do
    [ $SECONDS -lt $deadline ] || fail "timed out waiting until $what"
    sleep 0.5
  done
}

has_lines() { [ "$(wc -l < "$work/$1")" -ge "$2" ]; }

# Unpacks cron instead of installing it, so that the machine does not start a service.
fetch_cron() {
  [ -x "$1/package/usr/sbin/cron" ] && return
  (cd "$1" && apt-get download -qq cron && dpkg -x cron_*.deb package)
}

# add_host NAME ADDRESS
add_host() {
  ip netns add "$1"
  ip link add "$1" type veth peer name eth0 netns "$1"
  ip link set "$1" master switch up
  ip -n "$1" address add "$2/16" dev eth0
  ip -n "$1" link set eth0 up
  ip -n "$1" link set lo up
}

start_servers() {
  local id cluster=1=10.0.1.1:2380,2=10.0.2.1:2380,3=10.0.3.1:2380
  lockkeeper cert new "$work/cluster.pem" > /dev/null
  for id in 1 2 3; do
    add_host "server$id" "10.0.$id.1"
    mkdir -p "$work/data$id"
    ip netns exec "server$id" lockkeeper server --id $id --data-dir "$work/data$id" \
      --listen "10.0.$id.1:2379" --listen-peer "10.0.$id.1:2380" --cluster $cluster \
      --tls "$work/cluster.pem" 2> "$work/server$id.log" &
  done
  local admin=unix:$work/data1/admin.sock token
  wait_for 60 "the cluster has a leader" lockkeeper --url "$admin" access ls
  token=$(lockkeeper --url "$admin" access token batch write '*' | grep -o 'lk1_[^@]*')
  mkdir -p /etc/lockkeeper
  echo "url = \"lockkeeper://$token@10.0.1.1,10.0.2.1,10.0.3.1\"" > /etc/lockkeeper/client.toml
}

# Sets the system's zone so that it is 03:00 at the Unix time $1.
set_zone() {
  local offset=$(((3 * 3600 - $1 % 86400 + 86400 + 43200) % 86400 - 43200)) sign=
  [ $offset -ge 0 ] || { sign=-; offset=$((-offset)); }
  printf 'Zone Site %s%d:%02d - SITE\n' "$sign" $((offset / 3600)) $((offset / 60 % 60)) > "$work/zone"
  zic -d "$work/zones" "$work/zone"
  cp --remove-destination "$work/zones/Site" /etc/localtime
}

write_crontab() {
  local line
  line=$(grep -m1 -h "^0 3 \* \* \* .*lockkeeper once" "$repository/docs/operations/multi-site.md")
  mkdir -p /opt/batch /var/spool/cron/crontabs
  cat > /opt/batch/assign-trucks.sh << EOF
#!/bin/sh
echo "\$LOCKKEEPER_SCHEDULED_AT \$(hostname)" >> "$work/\$LOCKKEEPER_LOCK.runs"
sleep 2
echo "17 trucks assigned"
EOF
  chmod +x /opt/batch/assign-trucks.sh
  # cron runs each line with $SHELL, so this wrapper records the results of unmodified lines.
  cat > /opt/batch/shell << EOF
#!/bin/sh
output=\$(/bin/sh "\$@" 2>> "$work/errors")
echo "\$? \$output" >> "$work/\$(echo "\$2" | grep -o 'nightly\|minutely').calls"
EOF
  chmod +x /opt/batch/shell
  install -m 600 /dev/stdin /var/spool/cron/crontabs/root << EOF
SHELL=/opt/batch/shell
$line
* * * * * lockkeeper once minutely --schedule '* * * * *' -- /opt/batch/assign-trucks.sh
EOF
}

# expect FILE TEXT
expect() { [ "$(< "$work/$1")" = "$2" ] || fail "$1 is '$(< "$work/$1")' instead of '$2'"; }

isolate() {
  local directory
  for directory in /etc /usr/bin /usr/sbin; do
    mkdir -p "$work/overlay$directory"/{upper,work}
    mount -t overlay none "$directory" \
      -o "lowerdir=$directory,upperdir=$work/overlay$directory/upper,workdir=$work/overlay$directory/work"
  done
  for directory in /run /opt /var/spool; do mount -t tmpfs none "$directory"; done
  ln -sf "$binary" /usr/bin/lockkeeper
  rm -rf /etc/cron.d /etc/crontab
  printf '%s required pam_permit.so\n' auth account session > /etc/pam.d/cron
  export HOME=$work PATH=/usr/bin:/usr/sbin:/bin:/sbin
  unset TZ LOCKKEEPER_URL
  ip link add switch up type bridge
}

run_partition() {
  local site first minute
  start_servers
  first=$((($(date +%s) + 75) / 60 * 60))
  set_zone $first
  write_crontab
  for site in 1 2; do
    add_host "site$site" "10.0.$site.2"
    ip netns exec "site$site" unshare --uts sh -c \
      "hostname site$site; mount -t tmpfs none /run; exec '$cron' -f" 2> "$work/cron$site.log" &
  done

  wait_for 150 "both sites have called the nightly job" has_lines nightly.calls 2
  wait_for 30 "both sites have called the other job" has_lines minutely.calls 2
  expect nightly.calls $'0 17 trucks assigned\n0 17 trucks assigned'
  [ "$(cut -d' ' -f1 "$work/nightly.runs")" = "$(date -u -d @$first +%FT%TZ)" ] ||
    fail "the nightly job ran for: $(< "$work/nightly.runs")"

  # Site 1 and its server are cut off for two scheduled times. Its calls wait, and then run nothing.
  ip link set site1 down
  ip link set server1 down
  wait_for 200 "site 2 has run two more times" grep "$(date -u -d @$((first + 120)) +%FT%TZ)" \
    "$work/minutely.runs"
  ip link set site1 up
  ip link set server1 up
  wait_for 50 "the calls of site 1 have ended" grep LK-SUPERSEDED "$work/errors"
  for minute in 0 60 120; do
    [ "$(grep -c "$(date -u -d @$((first + minute)) +%FT%TZ)" "$work/minutely.runs")" = 1 ] ||
      fail "the runs of the other job are: $(< "$work/minutely.runs")"
  done
  ip netns exec site2 lockkeeper once show minutely
}

if [ "${1:-}" = --isolated ]; then
  binary=$2 cron=$3 work=$4 repository=$5
  isolate
  "run_$6"
  echo "cron: $6 passed"
  exit
fi
[ $# = 2 ] || { echo "usage: $0 LOCKKEEPER WORK_DIRECTORY" >&2; exit 2; }
mkdir -p "$2"
fetch_cron "$2"
for scenario in nights partition; do
  work=$(mktemp -d)
  unshare --net --pid --fork --mount-proc --kill-child "$0" --isolated "$(realpath "$1")" \
    "$(realpath "$2")/package/usr/sbin/cron" "$work" "$(realpath "$(dirname "$0")/../..")" $scenario
  rm -rf "$work"
done
echo 'PASSED 2 FAILED 0 SKIPPED 0'
