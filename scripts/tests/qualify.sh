#!/bin/bash
# Checks that qualify.sh resumes, records only complete runs, and keeps a result until an input
# changes. Uses a temporary repository and a stand-in for make.
set -u
cd "$(dirname "$0")/../.." || exit
. scripts/tests/assert.sh
qualify=(env -i "PATH=$work/bin:$PATH" "CARGO_TARGET_DIR=$work/target" "WORK=$work")

stand_in "$work/bin/make" << 'END'
echo "$*" >> "$WORK/calls"
eval "${THEN:-}"
[ "$1" != "${FAILING:-}" ]
END

# edit PATH [LINE] appends a line to a file of the temporary repository. `commit` also commits it.
stand_in "$work/bin/edit" << 'END'
cd "$WORK/repository" && mkdir -p "$(dirname "$1")" && echo "${2:-# changed}" >> "$1"
END
stand_in "$work/bin/commit" << 'END'
edit "$@" && cd "$WORK/repository" && git add --all &&
  git -c user.name=test -c user.email= commit --quiet --message change
END
commit() { "${qualify[@]}" commit "$@" || exit; }

"${qualify[@]}" git init --quiet "$work/repository"
cp --parents scripts/{qualify,step-inputs,checks}.sh fuzz/fuzz_targets/*.rs "$work/repository"
# shellcheck disable=SC2016 # The variable belongs to the committed script.
commit compat/cron/run.sh 'grep once "$root/docs/guides/cron.md"'
commit crates/core/src/lib.rs '#![doc = include_str!("../../../docs/embedded.md")]'
commit crates/core/src/lib.rs '// See docs/prose.md.'

script=$work/repository/scripts/qualify.sh
expect failure ' chaos not run' "${qualify[@]}" "$script" --status chaos
expect failure ': 1 of 2 ' "${qualify[@]}" FAILING=chaos "$script" chaos cron
expect failure ' chaos FAILED' "${qualify[@]}" "$script" --status chaos
expect success ': 2 of 2 ' "${qualify[@]}" "$script" chaos cron
expect success '^chaos MINUTES=30,cron,chaos MINUTES=30$' paste -sd , "$work/calls"
expect success ' fuzz-wire passed' "${qualify[@]}" "$script"
expect success '^1$' grep -cx cron "$work/calls"
expect failure 'unknown step' "${qualify[@]}" "$script" chao
expect failure 'what is tested: PROTOCOL$' "${qualify[@]}" PROTOCOL=native "$script"

sample=(test-ci sim fuzz-wire cron conformance dist-test)
# expect_reruns STEPS PATH [LINE]: checks which steps of the sample run again after a commit.
expect_reruns() {
  local rerun
  commit "${@:2}"
  rerun=$("${qualify[@]}" "$script" "${sample[@]}" | sed -n 's/^=== \(.*\): make .*/\1/p' | xargs)
  expect success ": $1\$" echo "$2: $rerun"
}
expect_reruns 'test-ci' docs/prose.md
expect_reruns 'test-ci cron' docs/guides/cron.md
expect_reruns 'test-ci dist-test' packaging/stage.sh
expect_reruns 'test-ci conformance dist-test' clients/go/client.go
expect_reruns 'test-ci cron conformance dist-test' crates/cli/src/main.rs
for path in docs/embedded.md docs/reference/openapi.json crates/cli/Cargo.toml packaging/dist.mk \
  scripts/qualify.sh 'unknown/new file'; do
  expect_reruns "${sample[*]}" "$path"
done
rm "$work/repository/docs/guides/cron.md"
expect_reruns 'test-ci cron' docs/prose.md
expect_reruns 'test-ci dist-test' packaging/stage.sh 'cp docs/*.md .'
expect_reruns 'test-ci dist-test' docs/prose.md

# A change to one outside suite, or to the rules, keeps the results of the other steps.
sample=(soak consul-suites etcd-suites zookeeper-suites kubernetes)
expect success ': 5 of 5 ' "${qualify[@]}" "$script" "${sample[@]}"
expect_reruns consul-suites compat/consul/go/cluster/ports.go
expect_reruns etcd-suites compat/etcd/e2e/run.sh
expect_reruns zookeeper-suites compat/zookeeper/curator/run.sh
expect_reruns kubernetes compat/kubernetes/run.sh
expect_reruns '' scripts/step-inputs.sh
for path in compat/{etcd,zookeeper}/lib.sh; do expect_reruns "${sample[*]}" "$path"; done

# The site's scripts name all pages, which must not make them inputs of the other steps.
sample=(sim site)
expect success ': 2 of 2 ' "${qualify[@]}" "$script" "${sample[@]}"
expect_reruns site scripts/site/build.sh 'cp docs/*.md .'
expect_reruns site docs/prose.md

# Only changes to a step's inputs block it or discard its result.
expect success ' chaos passed' "${qualify[@]}" THEN='commit docs/prose.md' "$script" chaos
expect success ' core passed' "${qualify[@]}" THEN='edit docs/prose.md' "$script" core
expect failure '^uncommitted test-ci not run' "${qualify[@]}" "$script" --status test-ci
expect failure 'changed during proof' "${qualify[@]}" THEN='commit Cargo.lock' "$script" proof
expect failure 'changed during proof' "${qualify[@]}" THEN='edit untracked/file' "$script" proof
expect failure 'commit your changes' "${qualify[@]}" "$script" proof
rm -r "$work/repository/untracked"
expect failure '^[0-9a-f]+ proof not run' "${qualify[@]}" "$script" --status proof

# The rules must find the pages that the real suites run or package. A separate Git directory makes
# this work with uncommitted changes, and in a source archive.
sources=("${qualify[@]}" "GIT_DIR=$work/sources.git" "GIT_WORK_TREE=$PWD")
"${sources[@]}" sh -ec 'git init --quiet; git add .dockerignore ./*.md clients compat docs packaging
  git -c gc.auto=0 -c user.name=test -c user.email= commit --quiet --message sources' || exit
for input in cron:guides/cron http-suites:guides/ci http-clients:guides/go monitoring:metrics \
  python-git-install:guides/python dist-test:{kubernetes,CHANGELOG,^README}; do
  expect success "${input#*:}.md" "${sources[@]}" scripts/qualify.sh --inputs "${input%:*}"
done

# Every step must be a make target.
mapfile -t targets < <(cut -d ' ' -f 1 "$work/calls" | sort -u)
make --print-data-base --question root > "$work/rules"
for target in "${targets[@]}"; do expect success "^$target:" cat "$work/rules"; done
report
