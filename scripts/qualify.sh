#!/bin/bash
# Runs every test suite that has not passed with its current inputs: `make all`.
#
#   qualify.sh [STEP...]       runs only these steps
#   qualify.sh --status        runs nothing
#   qualify.sh --inputs STEP   lists the files that STEP depends on
#
# Each run of a step appends "KEY STEP RESULT SECONDS s COMMIT" to the results file. KEY is a hash of
# the step's inputs. The exit status is 0 only if the latest result of every selected step, for its
# current key, is "passed". See docs/internals/testing.md.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/checks.sh
. scripts/step-inputs.sh

# Prints each step's name, timeout in minutes and make arguments. The timeouts include a clean build.
table() {
  local name
  cat << 'END'
test-ci 120 test-ci
soak 150 soak
proof 120 proof
sim 300 soak SOAK_STAGES=sim SOAK_SIM_SEEDS=3000
sim-zookeeper 120 soak SOAK_STAGES=sim-zookeeper SOAK_SIM_ZOOKEEPER_SEEDS=400
sim-etcd 120 soak SOAK_STAGES=sim-etcd SOAK_SIM_ETCD_SEEDS=800
sim-consul 120 soak SOAK_STAGES=sim-consul SOAK_SIM_CONSUL_SEEDS=800
bootstrap 120 soak SOAK_STAGES=bootstrap SOAK_BOOTSTRAP_SEEDS=2000
restore 120 soak SOAK_STAGES=restore SOAK_RESTORE_SEEDS=2000
core 120 soak SOAK_STAGES=core SOAK_CORE_SEEDS=200000
endurance 120 endurance MINUTES=60
chaos 90 chaos MINUTES=30
datacentres 90 datacentres MINUTES=30
crash-loop 90 crash-loop KILLS=200
diff-etcd 120 soak SOAK_STAGES=diff-etcd SOAK_DIFF_ETCD_SEEDS=300
END
  for name in payments conformance python-git-install engines java-backends etcd-suites consul-suites \
    zookeeper-suites zookeeper-kafka monitoring kubernetes cron crowds actix spring overload \
    python-matrix http-clients http-suites portable macos-check dist-test zookeeper-handover site \
    job-model; do
    echo "$name 120 $name"
  done
  for name in fuzz/fuzz_targets/*.rs; do
    name=fuzz-$(basename "$name" .rs)
    echo "$name 60 $name MINUTES=10"
  done
}

usage_error() { echo "qualify: $*" >&2; exit 2; }

# Reads the state of the checkout, which can change while a step runs.
read_checkout() {
  commit=$(git rev-parse --short=12 HEAD)
  files=$(git ls-tree -r "$commit")
  changes=$(git --no-optional-locks status --porcelain --no-renames --untracked-files=all | sed 's/^.../\t/')
  references=$(page_references)
}

# key_of STEP: prints the hash of STEP's inputs, or "uncommitted". This script is an input, so the
# hash covers the make arguments.
key_of() {
  local changed
  changed=$(select_inputs "$1" "$references" <<< "$changes") || return
  if [ -n "$changed" ]; then
    echo uncommitted
  else
    select_inputs "$1" "$references" <<< "$files" | sha256sum | cut -c 1-16
  fi
}

# result_of STEP KEY: prints the latest result of STEP with these inputs.
result_of() {
  awk -v step="$1" -v key="$2" '
    $1 "" == key && $2 == step { result = $3 " " $4 " s on " $6 }
    END { print result ? result : "not run" }' "$results"
}

# run_step STEP MINUTES ARGUMENT...: runs STEP unless it has passed.
run_step() {
  local step=$1 tested=$commit log=$work/$commit/$1.log started=$SECONDS result=passed key
  key=$(key_of "$step")
  if [ "$key" = uncommitted ]; then
    echo "=== $step: skipped; commit your changes to these inputs first:"
    select_inputs "$step" "$references" <<< "$changes"
    return
  fi
  [[ $(result_of "$step" "$key") != passed* ]] || return 0
  mkdir -p "$work/$commit"
  echo "=== $step: make ${*:3}"
  # The log of an earlier failure has its seeds.
  [ ! -e "$log" ] || mv --backup=numbered "$log" "$log.old"
  run_logged $(($2 * 60)) "$log" env -u MAKEFLAGS make "${@:3}" || { result=FAILED; tail -n 30 "$log"; }
  read_checkout
  if [ "$(key_of "$step")" = "$key" ]; then
    echo "$key $step $result $((SECONDS - started)) s $tested" | tee -a "$results"
  else
    echo "=== an input changed during $step, so its result is discarded"
  fi
}

mode=run
case ${1:-} in --status | --inputs) mode=${1#--}; shift ;; esac
mapfile -t all_steps < <(table | cut -d ' ' -f 1)
steps=("$@")
[ $# -gt 0 ] || steps=("${all_steps[@]}")
for step in "${steps[@]}"; do
  [[ " ${all_steps[*]} " = *" $step "* ]] || usage_error "unknown step '$step'; the steps are: ${all_steps[*]}"
done

read_checkout
if [ "$mode" = inputs ]; then
  [ $# = 1 ] || usage_error "--inputs requires one step"
  select_inputs "$1" "$references" <<< "$files" | cut -f 2
  exit
fi

work=$(realpath -m "${CARGO_TARGET_DIR:-target}")/qualify
results=$work/results.txt
mkdir -p "$work"
touch "$results"

if [ "$mode" = run ]; then
  # These variables select another binary, a part of a suite, or seeds that have already run.
  overrides=$(compgen -e | grep -Ex 'LOCKKEEPER_BIN|PROFILE|PROTOCOL|SERVERS?|LOAD|RUNS|CASES|HANDOVER|DIFFERENTIAL|(SOAK|STRESS|NEMESIS|BACKENDS|KAZOO|CURATOR)_.*' || true)
  [ -z "$overrides" ] || usage_error "unset these variables, which change what is tested: ${overrides//$'\n'/ }"
  trap 'echo "interrupted; run the command again to continue"; exit 130' INT TERM
  for step in "${steps[@]}"; do
    read -ra row < <(table | awk -v step="$step" '$1 == step')
    run_step "${row[@]}"
  done
fi

passed=0
for step in "${steps[@]}"; do
  key=$(key_of "$step")
  result=$(result_of "$step" "$key")
  [[ $result != passed* ]] || passed=$((passed + 1))
  echo "$key $step $result"
done
echo "$commit: $passed of ${#steps[@]} selected steps passed; there are ${#all_steps[@]} steps; logs: $work"
[ "$passed" = ${#steps[@]} ]
