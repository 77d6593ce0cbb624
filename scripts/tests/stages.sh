#!/bin/bash
# Checks that stages.sh reports every failure, and runs targets concurrently.
set -u
cd "$(dirname "$0")/../.." || exit
. scripts/tests/assert.sh
stages=$PWD/scripts/stages.sh
cd "$work" || exit
unset CARGO_TARGET_DIR
mkfifo pipe
cat > Makefile << 'END'
WORD := fine
good: ; @echo $(WORD)
outer: ; @$(STAGES) good
bad: ; @echo the cause; exit 1
reader: ; @cat pipe
writer: ; @nice > pipe
END

expect success '^fine$' "$stages" good
expect failure '^=== good: ok in [0-9]+ s' "$stages" bad good
expect failure '^the cause$' "$stages" --jobs 2 bad good
expect failure '^the cause$' "$stages" good --beside bad
expect failure '^=== bad: FAILED' "$stages" bad --beside good
expect failure '^=== missing: FAILED' "$stages" missing
expect failure 'no target' "$stages" --jobs 2
expect success '^=== reader: ok' "$stages" --jobs 2 reader writer
expect success '^19$' "$stages" reader --beside writer
expect success '^other$' make outer STAGES="$stages" WORD=other
report
