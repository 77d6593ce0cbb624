#!/bin/bash
# Checks that qualify.sh resumes, and records only complete runs, with stand-ins for make and git.
set -u
cd "$(dirname "$0")/../.." || exit
. scripts/tests/assert.sh
qualify=(env -i "PATH=$work/bin:$PATH" "CARGO_TARGET_DIR=$work/target" "WORK=$work")

stand_in "$work/bin/make" << 'END'
echo "$*" >> "$WORK/calls"
eval "${THEN:-}"
[ "$1" != "${FAILING:-}" ]
END
stand_in "$work/bin/git" << 'END'
if [ "$1" = status ]; then cat "$WORK/changes"; else echo "${COMMIT:-abc}"; fi
END
: > "$work/changes"

script=scripts/qualify.sh
expect failure '^abc chaos not run' "${qualify[@]}" $script --status
expect failure '^abc: 1 of 2 ' "${qualify[@]}" FAILING=chaos $script chaos cron
expect failure '^abc chaos FAILED' "${qualify[@]}" $script --status chaos
expect success '^abc: 2 of 2 ' "${qualify[@]}" $script chaos cron
expect success '^chaos MINUTES=30,cron,chaos MINUTES=30$' paste -sd , "$work/calls"
expect success '^abc fuzz-wire passed' "${qualify[@]}" $script
expect success '^1$' grep -cx cron "$work/calls"
expect failure '^def cron not run' "${qualify[@]}" COMMIT=def $script --status
expect failure 'unknown step' "${qualify[@]}" $script chao
expect failure 'what is tested: PROTOCOL$' "${qualify[@]}" PROTOCOL=native $script
expect failure 'changed during cron' "${qualify[@]}" COMMIT=def THEN="echo M > $work/changes" $script cron
expect failure 'commit your changes' "${qualify[@]}" COMMIT=def $script cron
: > "$work/changes"
expect failure '^def cron not run' "${qualify[@]}" COMMIT=def $script --status

# Every step must be a make target.
mapfile -t targets < <(cut -d ' ' -f 1 "$work/calls" | sort -u)
make --print-data-base --question root > "$work/rules"
for target in "${targets[@]}"; do expect success "^$target:" cat "$work/rules"; done
report
