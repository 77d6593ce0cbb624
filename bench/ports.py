"""Prints free ports of 127.0.0.1, as many as are asked for."""

import contextlib
import random
import socket
import sys

# These are below Linux's ephemeral ports, one of which an outgoing connection could take first.
sockets = []
for port in random.sample(range(20000, 32768), 1000):
    with contextlib.suppress(OSError):
        sockets.append(socket.create_server(("127.0.0.1", port)))
    if len(sockets) == int(sys.argv[1]):
        break
else:
    sys.exit("not enough free ports")
print(*(s.getsockname()[1] for s in sockets))
