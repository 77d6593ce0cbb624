# shellcheck shell=bash
# The environment of the manual's examples, and the functions that their setup comments can call.
# This script runs in its own network, PID and UTS namespaces.

# step LINE EXIT_CODE COMMANDS: runs one block of the page.
step() {
  local commands=$3 status=0 shown
  page_line=$1
  for shown in "${!replacements[@]}"; do
    commands=${commands//"$shown"/${replacements[$shown]}}
  done
  if [ "$2" = 0 ]; then eval "$commands"; else eval "$commands" || status=$?; fi
  [ "$status" = "$2" ]
}

# replace SHOWN ACTUAL: replaces a sample value, such as a fencing token, in later commands.
replace() { replacements[$1]=$2; }

# clock TIME: sets the wall clock of all processes. The clock keeps running.
clock() {
  printf '%+d\n' "$(($(date -d "$1" +%s) - $(LD_PRELOAD='' date +%s)))" > clock.new
  mv clock.new clock
}

# eventually COMMAND...: repeats a command until it succeeds.
eventually() {
  echo "waiting for: $*" >&2
  until "$@" > /dev/null 2>&1; do sleep 0.1; done
}

# prints PATTERN COMMAND...: succeeds if the command's output matches.
prints() { "${@:2}" 2>&1 | grep -E -- "$1"; }

# job FILE COMMANDS: creates a script.
job() {
  printf '#!/bin/sh\n%s\n' "$2" > "$1"
  chmod +x "$1"
}

# serve DIRECTORY [OPTION...]: starts a server, and waits until it grants locks.
serve() {
  mkdir -p "$1"
  [[ " $* " = *' --tls '* ]] || set -- "$@" --insecure
  lockkeeper server --data-dir "$@" >> server.log 2>&1 &
  server=$!
  echo 'url = "lockkeeper://127.0.0.1"' > client.toml
  export LOCKKEEPER_CLIENT_CONFIG=$PWD/client.toml
  eventually lockkeeper health
  eventually prints 'feature level [1-9]$' lockkeeper cluster status
}

# start_joining ID...: starts servers that wait to be added. Server 2 has the peer port 3380.
start_joining() {
  local id
  for id; do
    lockkeeper server --id "$id" --join --data-dir "data-$id" --listen "127.0.0.1:$((id + 1))379" \
      --listen-peer "127.0.0.1:$((id + 1))380" --insecure >> server.log 2>&1 &
    eventually prints ":$((id + 1))380" ss -ltn
  done
}

stop_server() {
  kill "$server"
  wait "$server"
}

# hold NAME [OPTION...]: holds a lock in the background, and sets `token` to its fencing token.
# shellcheck disable=SC2016,SC2034
hold() {
  rm -f token
  lockkeeper lock "$@" -- sh -c 'echo $LOCKKEEPER_TOKEN > token; exec sleep 600' > /dev/null 2>&1 &
  eventually test -s token
  token=$(cat token)
}

# Substitutes the binary under test for the one that the README builds.
cargo() {
  [ "${*:1:6}" = 'run --release --locked -p lockkeeper-cli --' ] && lockkeeper "${@:7}"
}

declare -A replacements
page_line=0
trap '[ $? = 0 ] || echo "unexpected exit code in the block at line $page_line" >&2' EXIT

hostname app1
unset CRON_TZ
export TZ=UTC USER=root LOGNAME=root
clock '2027-01-11 09:30:10'
export FAKETIME_TIMESTAMP_FILE=$PWD/clock FAKETIME_NO_CACHE=1 DONT_FAKE_MONOTONIC=1
export LD_PRELOAD="/usr/\$LIB/faketime/libfaketimeMT.so.1"
if [ "$(date +%F)" != 2027-01-11 ]; then
  echo 'this test needs libfaketime' >&2
  exit 1
fi
