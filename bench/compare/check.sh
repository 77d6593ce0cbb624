#!/bin/bash
# Type-checks the comparison benchmark and tests its report. Both need Matplotlib.
set -euo pipefail
cd "$(dirname "$0")"
# shellcheck source=/dev/null
. ../../compat/zookeeper/lib.sh
python=$(venv bench-check --no-compile -r requirements.txt \
  -c "$ROOT/clients/python/requirements-dev.txt" pytest)/bin/python

"$ROOT/scripts/lint/python-tool.sh" mypy --strict --no-error-summary --python-executable "$python" \
  --cache-dir "$TARGET_DIR/bench/mypy" main.py job_status.py once_capacity.py startup.py \
  faults/cell.py
"$python" -B -m pytest --quiet -p no:cacheprovider
