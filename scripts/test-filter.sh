#!/bin/bash
# Prints the nextest filter that selects the tests in LIST. Fails if an entry matches no test.
#
#   cargo nextest list --message-format oneline | test-filter.sh LIST
set -euo pipefail
list=$1 filter='none()' status=0
tests=$'\n'$(cat)$'\n'
while read -r binary name || [ -n "$binary" ]; do
  binary=${binary%$'\r'} name=${name%$'\r'}
  case $binary in '' | '#'*) continue ;; esac
  case $name in
    *'*') wanted="$binary ${name%'*'}" ;;
    *) wanted="$binary $name"$'\n' ;;
  esac
  if [[ $tests != *$'\n'"$wanted"* ]]; then
    echo "$list: no test matches \"$binary $name\". Correct or remove the entry." >&2
    status=1
  fi
  filter+=" + (binary_id(=$binary) & test(#$name))"
done < "$list"
[ "$status" = 0 ] && echo "$filter"
