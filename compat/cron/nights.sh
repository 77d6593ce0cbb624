# shellcheck shell=bash disable=SC2154
# The second scenario of run.sh, which defines the variables. It follows docs/guides/cron.md through
# a failure, a hang, a dead host, a missed night and a month end. libfaketime advances the clock of
# all hosts.

# guide PATTERN prints the first line of the guide that matches.
guide() { grep -m1 -E -e "$1" "$repository/docs/guides/cron.md"; }

on_host() { ip netns exec site2 sh -c "$1"; }

# set_clock TIME sets the time on the current day.
set_clock() {
  printf '%+d\n' $(($(date -u -d "$day $1" +%s) - $(LD_PRELOAD='' date +%s))) > "$work/clock.new"
  mv "$work/clock.new" "$work/clock"
}

# start_cron HOST [HOSTNAME] starts cron. Killing $! ends all processes of that host.
start_cron() {
  ip netns exec "$1" unshare --uts --pid --fork --mount-proc --kill-child sh -c \
    "hostname ${2:-$1}; mount -t tmpfs none /run; exec '$cron' -f" 2>> "$work/cron.log" &
}

stop_cron() {
  kill -KILL "$@" 2> /dev/null || true
  wait "$@" 2> /dev/null || true
}

# install_crontab JOB_PATTERN
install_crontab() {
  {
    env | grep -E '^(LD_PRELOAD|FAKETIME_[TN].*|DONT_FAKE_MONOTONIC|HOME)='
    echo SHELL=/opt/batch/shell
    guide "$1"
    guide '^30 '
  } | install -m 600 /dev/stdin /var/spool/cron/crontabs/root
}

install_programs() {
  mkdir -p /opt/batch /var/spool/cron/crontabs
  install /dev/stdin /opt/batch/assign-trucks.sh << EOF
#!/bin/sh
fault=\$(cat "$work/fault"); : > "$work/fault"
hostname > "$work/started"
\$fault
echo "\$LOCKKEEPER_SCHEDULED_AT" | tee -a "$work/completed"
EOF
  install /dev/stdin /opt/batch/bill.sh << EOF
#!/bin/sh
echo "\$LOCKKEEPER_SCHEDULED_AT" >> "$work/billed"
EOF
  install /dev/stdin /opt/batch/shell << EOF
#!/bin/bash
# Only the check that the scenario waits for may record a result.
[[ \$2 != *check* || \$(hostname) = monitor ]] || exit
/bin/sh "\$@" 2>&1 | tee -a "$work/printed"
echo "\${PIPESTATUS[0]}" >> "$work/codes"
EOF
  printf '#!/bin/sh\ncat >> "%s/mail"\n' "$work" | install /dev/stdin /usr/sbin/sendmail
}

clear_results() { truncate -s0 "$work"/{codes,printed,mail,started}; }

# expect_codes CODE... waits for the exit codes of cron's calls, in ascending order.
expect_codes() {
  wait_for 90 "cron's calls of $day have ended" has_lines codes $#
  [ "$(sort -n "$work/codes" | xargs)" = "$*" ] || fail "exit codes on $day: $(< "$work/codes")"
}

next_day() {
  [ ${#crons[@]} = 0 ] || stop_cron "${crons[@]}"
  crons=()
  day=$(date -u -d "$day + 1 day" +%F)
  echo "${day}T03:00:00Z" >> "$work/nights"
}

# night FAULT lets cron start the job on both hosts. The first attempt runs the command FAULT.
night() {
  next_day
  clear_results
  echo "$1" > "$work/fault"
  set_clock 02:59:54
  for site in site1 site2; do
    start_cron $site
    crons[$site]=$!
  done
  wait_for 30 "the job of $day has started" has_lines started 1
}

# check HOUR [TEXT] lets cron run the check, which must mail TEXT, or print nothing.
check() {
  clear_results
  set_clock "$1:29:56"
  start_cron site1 monitor
  local pid=$!
  if [ $# = 1 ]; then
    expect_codes 0
    expect printed ''
  else
    expect_codes 65
    wait_for 10 "the mail has arrived" grep LK-CHECK-FAILED "$work/mail"
    grep -q "$2" "$work/mail" || fail "the mail lacks '$2'"
    cp "$work/mail" "$work/report"
  fi
  stop_cron $pid
}

# paste_suggestion SUBCOMMAND [OPTION] runs a command from the latest report.
paste_suggestion() {
  local line
  line=$(grep -m1 "^ *lockkeeper $1 " "$work/report")
  on_host "${line/%CMD//opt/batch/assign-trucks.sh} ${2:-}" || fail "$line"
}

set_up_as_in_guide() {
  ln -sf /usr/share/zoneinfo/UTC /etc/localtime
  echo +0 > "$work/clock"
  export LD_PRELOAD="/usr/\$LIB/faketime/libfaketimeMT.so.1" FAKETIME_TIMESTAMP_FILE=$work/clock
  export FAKETIME_NO_CACHE=1 DONT_FAKE_MONOTONIC=1
  set_clock 12:00
  start_servers
  rm /etc/lockkeeper/client.toml
  add_host site1 10.0.1.2
  add_host site2 10.0.2.2
  cd "$work" || exit
  guide '^lockkeeper .*access token' | sed "s,/var/lib/lockkeeper,$work/data1," | sh
  on_host "$(guide '^install ') && $(guide '^lockkeeper once set-schedule')"
  install_programs
  install_crontab '^0 3 '
}

# Runs the job's line without cron, which would need several seconds for each night.
quick_nights() {
  for _ in $(seq "$1"); do
    next_day
    set_clock 03:00:00
    # The call is rejected until cluster time has followed the clock.
    wait_for 30 "the job of $day has run" on_host "$(guide '^0 3 ' | cut -d ' ' -f 6-)"
  done
}

# The job runs only on the last day, and the days on which it skips itself are not reported.
month_end() {
  local last site
  on_host 'lockkeeper once forget batch/nightly --yes'
  install_crontab '^0 4 28'
  last=$(date -u -d "${day%-*}-01 + 2 months - 1 day" +%F)
  [ "${last##*-}" != 28 ] || last=$(date -u -d "$last + 31 days" +%F)
  day=$(date -u -d "$last - 2 days" +%F)
  set_clock 12:00
  wait_for 30 "the job is registered" \
    on_host "lockkeeper once set-schedule batch/billing --schedule '0 4 L * *'"
  for codes in '1 1' '0 0'; do
    next_day
    clear_results
    set_clock 03:59:54
    for site in site1 site2; do
      start_cron $site
      crons[$site]=$!
    done
    # shellcheck disable=SC2086
    expect_codes $codes
    check 06
  done
  expect billed "${last}T04:00:00Z"
  day=$(date -u -d "$last + 32 days" +%F)
  check 06 OVERDUE
}

run_nights() {
  local day site
  local -A crons=()
  day=$(date -u -d tomorrow +%F)
  set_up_as_in_guide

  night true
  expect_codes 0 0
  expect printed ''
  check 05

  # The failure is repaired 100 runs later, with the mail of the first morning.
  night 'exit 3'
  expect_codes 3 65
  check 05 'failed with exit code 3'
  cp "$work/report" "$work/first-report"
  quick_nights 99
  night true
  expect_codes 0 0
  check 05 UNREPAIRED
  cp "$work/first-report" "$work/report"
  paste_suggestion 'once retry'
  check 06

  night 'sleep 9999'
  check 03 HUNG
  paste_suggestion unlock --yes
  expect_codes 65 65 76
  check 05 INTERRUPTED
  paste_suggestion 'once retry'

  night 'sleep 9999'
  stop_cron "${crons[$(< "$work/started")]}"
  expect_codes 65
  check 05 'its outcome is unknown'
  paste_suggestion 'once retry'

  next_day
  check 05 OVERDUE
  paste_suggestion 'once retry'

  install_crontab '^0 3 .*--again'
  night 'sleep 9999'
  stop_cron "${crons[$(< "$work/started")]}"
  expect_codes 0
  check 05
  sort -o "$work/completed" "$work/completed"
  expect completed "$(< "$work/nights")"
  on_host 'lockkeeper once show batch/nightly'

  month_end
}
