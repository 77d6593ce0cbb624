#!/bin/sh
# Prepares a new network namespace for cluster.py, and runs a command: namespace.sh COMMAND...
set -eu
ip link set lo up
# kube-apiserver refuses to advertise a loopback address, so add a documentation address.
ip address add 192.0.2.1/32 dev lo
exec "$@"
