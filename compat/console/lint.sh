#!/bin/bash
# Lints the web console's script and its tests, and type-checks the script.
set -euo pipefail
# shellcheck source=compat/console/lib.sh
. "$(dirname "$0")/lib.sh"
enter_copy lint
status=0
../node_modules/.bin/eslint --max-warnings 0 ./*.js support tests tools || status=1
../node_modules/.bin/tsc --allowJs --checkJs --strict --noEmit --skipLibCheck --target es2022 \
  --lib es2022,dom console.js || status=1
exit "$status"
