#!/bin/bash
# Runs every test suite that has not passed on this commit yet: `make all`.
#
#   qualify.sh [STEP...]     runs only these steps
#   qualify.sh --status      runs nothing
#
# Each run of a step appends "COMMIT STEP RESULT SECONDS s" to the results file. The exit status is
# 0 only if the latest result of every selected step is "passed". See docs/internals/testing.md.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/checks.sh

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
etcd-beside 120 etcd-beside SEEDS=300
END
  for name in payments conformance python-git-install engines etcd-suites consul-suites \
    zookeeper-suites zookeeper-kafka monitoring kubernetes cron crowds actix spring overload \
    python-matrix http-clients http-suites dist-test zookeeper-handover; do
    echo "$name 120 $name"
  done
  for name in fuzz/fuzz_targets/*.rs; do
    name=fuzz-$(basename "$name" .rs)
    echo "$name 60 $name MINUTES=10"
  done
}

usage_error() { echo "qualify: $*" >&2; exit 2; }

# Prints the commit, with a suffix if it does not identify the code.
current_commit() {
  echo "$(git rev-parse --short=12 HEAD)$([ -z "$(git status --porcelain)" ] || echo -dirty)"
}

# result_of STEP: prints the latest result of STEP on this commit.
result_of() {
  awk -v commit="$commit" -v step="$1" '
    $1 "" == commit && $2 == step { result = $3 " " $4 " s" }
    END { print result ? result : "not run" }' "$results"
}

# run_step STEP MINUTES ARGUMENT...
run_step() {
  local step=$1 log=$work/$commit/$1.log started=$SECONDS result=passed
  mkdir -p "$work/$commit"
  echo "=== $step: make ${*:3}"
  # The log of an earlier failure has its seeds.
  [ ! -e "$log" ] || mv --backup=numbered "$log" "$log.old"
  run_logged $(($2 * 60)) "$log" env -u MAKEFLAGS make "${@:3}" || { result=FAILED; tail -n 30 "$log"; }
  [ "$(current_commit)" = "$commit" ] || usage_error "the checkout changed during $step, so its result is discarded"
  echo "$commit $step $result $((SECONDS - started)) s" | tee -a "$results"
}

is_status=''
if [ "${1:-}" = --status ]; then is_status=1; shift; fi
mapfile -t all_steps < <(table | cut -d ' ' -f 1)
steps=("$@")
[ $# -gt 0 ] || steps=("${all_steps[@]}")
for step in "${steps[@]}"; do
  [[ " ${all_steps[*]} " = *" $step "* ]] || usage_error "unknown step '$step'; the steps are: ${all_steps[*]}"
done

commit=$(current_commit)
work=$(realpath -m "${CARGO_TARGET_DIR:-target}")/qualify
results=$work/results.txt
mkdir -p "$work"
touch "$results"

if [ -z "$is_status" ]; then
  [[ $commit != *-dirty ]] || usage_error "results are recorded by commit, so commit your changes first"
  # These variables select another binary, a part of a suite, or seeds that have already run.
  overrides=$(compgen -e | grep -Ex 'LOCKKEEPER_BIN|PROFILE|PROTOCOL|SERVERS?|LOAD|RUNS|DIFFERENTIAL|(SOAK|STRESS|NEMESIS|BACKENDS|KAZOO|CURATOR)_.*' || true)
  [ -z "$overrides" ] || usage_error "unset these variables, which change what is tested: ${overrides//$'\n'/ }"
  trap 'echo "interrupted; run the command again to continue"; exit 130' INT TERM
  for step in "${steps[@]}"; do
    read -ra row < <(table | awk -v step="$step" '$1 == step')
    [[ $(result_of "$step") = passed* ]] || run_step "${row[@]}"
  done
fi

passed=0
for step in "${steps[@]}"; do
  result=$(result_of "$step")
  [[ $result != passed* ]] || passed=$((passed + 1))
  echo "$commit $step $result"
done
echo "$commit: $passed of ${#steps[@]} selected steps passed; there are ${#all_steps[@]} steps; logs: $work/$commit"
[ "$passed" = ${#steps[@]} ]
