#!/bin/bash
# Installs the wheels in a clean environment, and takes a lock without Rust on PATH: wheels.sh WHEEL...
set -euo pipefail
home=$(mktemp -d)
# The embedded server holds this file's lock until it exits.
trap 'find "$home" -name running -exec flock {} true \; ; rm -rf "$home"' EXIT

python3 -m venv "$home/venv"
"$home/venv/bin/pip" install --quiet --no-index "$@"
cd "$home"
env -i HOME="$home" PATH=/nonexistent LOCKKEEPER_EMBEDDED_IDLE=1s venv/bin/python - << 'END'
import lockkeeper
from lockkeeper.testing import Server

with lockkeeper.connect("embedded:") as client, client.lock("first") as lock:
    assert lock.held
with Server() as server, lockkeeper.connect(server.url) as client, client.lock("second"):
    assert "held by" in server.run("who", "second")
END
echo "PASSED: the wheels start the embedded server and a test server"
