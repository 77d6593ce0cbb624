#!/bin/bash
# go-zookeeper's locks and watches (main.go), on one server and on three.
#
#   SERVER=zookeeper|lockkeeper   which server (lib.sh)
. "$(dirname "$0")/../lib.sh"
if [ "$SERVER" = zookeeper ]; then supervise 20 900; else supervise 22 900; fi
server_command
go_suite
code=0
start_server go
echo "one server:"; "$PROGRAM" "127.0.0.1:$PORT" "$SERVER" || code=1
stop_servers
start_cluster go
echo "three servers:"; "$PROGRAM" "$PORTS" "$SERVER" || code=1
exit $code
