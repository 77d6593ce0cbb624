#!/bin/bash
# Tests the example service and timer under a private systemd user manager: timer.sh BINARY
#
# The manager has its own cgroup and its own mount, network and PID namespaces.
set -euo pipefail
# shellcheck source=packaging/tests/checks.sh
. "$(dirname "$0")/checks.sh"
supervise 5 300 "$@"
binary=$(realpath "${1:?usage: timer.sh BINARY}")
require_root

if [ $$ != 1 ]; then
  hierarchy=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET)
  cgroup=$hierarchy$(sed -n 's/^0:://p' /proc/self/cgroup)/lockkeeper-test-$$
  mkdir "$cgroup"
  trap 'find "$cgroup" -depth -type d -delete' EXIT
  (
    echo "$BASHPID" > "$cgroup/cgroup.procs"
    exec unshare --cgroup --net --pid --fork --mount-proc --kill-child "$BASH" "$0" "$binary"
  )
  exit
fi
trap 'exit 1' INT TERM HUP

ip link set lo up
for directory in /run /usr/local/bin /sys/fs/cgroup; do mount -t tmpfs tmpfs "$directory"; done
mount -t cgroup2 cgroup2 /sys/fs/cgroup
export HOME=/run/home XDG_RUNTIME_DIR=/run/user XDG_DATA_HOME=/run/data TMPDIR=/run
export SYSTEMD_UNIT_PATH=/run/units LOCKKEEPER_URL=lockkeeper://127.0.0.1:2379
mkdir -p /run/{home,user,bin,systemd/system,data/systemd/timers,units/nightly-job.service.d}
ln -s "$binary" /run/bin/lockkeeper
mount -t overlay overlay -o lowerdir=/run/bin:/usr/bin /usr/bin
cp "$repository"/packaging/systemd/nightly-job.* /run/units
for target in default basic; do echo '[Unit]' > "/run/units/$target.target"; done
cd "$HOME"

cat > /usr/local/bin/nightly-job << 'END'
#!/bin/bash
cd /run/home
trap 'echo TERM >> signals' TERM
echo "$LOCKKEEPER_SCHEDULED_AT" >> runs
until [ -e go ]; do sleep 0.02; done
exit 0
END
chmod +x /usr/local/bin/nightly-job

control() { systemctl --user "$@"; }
property() { control show --value --property "$1" nightly-job.service; }
has_state() { [ "$(property ActiveState)" = "$1" ]; }

expect_equal "systemd-analyze's output" \
  "$(env -u SYSTEMD_UNIT_PATH systemd-analyze verify --man=no \
    "$repository"/packaging/systemd/nightly-job.* 2>&1)" ""
passed "the service and the timer are valid system units"

/usr/bin/lockkeeper dev --listen 127.0.0.1:2379 > server.log 2>&1 &
/lib/systemd/systemd --user &
eventually control is-active default.target

touch go
touch --date '2 days ago' /run/data/systemd/timers/stamp-nightly-job.timer
control start nightly-job.timer
eventually test -s runs
eventually has_state inactive
next=$(control show --value --property NextElapseUSecRealtime nightly-job.timer)
expect_equal "the scheduled time" "$(date -u -d "$(cat runs)" +%T)" "$(date -u -d "$next" +%T)"
passed "the timer runs a missed job, and its time matches the schedule"

control start nightly-job.service
expect_equal "the number of runs" "$(wc -l < runs)" 1
passed "a second start succeeds without running the job"

for mode in control-group mixed; do
  printf '[Service]\nKillMode=%s\n' "$mode" > /run/units/nightly-job.service.d/mode.conf
  control daemon-reload
  /usr/bin/lockkeeper once forget nightly --yes
  rm -f go runs signals
  control start --no-block nightly-job.service
  eventually test -s runs
  control stop --no-block nightly-job.service
  eventually test -s signals
  # Outlast the 5 s grace period, which must not limit the shutdown.
  expect_status 75 /usr/bin/lockkeeper -q lock nightly --wait 6s -- true
  touch go
  eventually has_state failed
  expect_equal "the job's signals" "$(cat signals)" TERM
  expect_equal "the exit status" "$(property ExecMainStatus)" 65
  passed "with KillMode=$mode, a stopped job gets one SIGTERM and is recorded as interrupted"
done
