"""A Kazoo client for interoperability tests: kazoo_client.py HOST:PORT COMMAND PATH [ARGUMENT...]

Lock      acquires the lock, prints its fencing token, and releases it when stdin closes
          (also ReadLock and WriteLock)
acl       sets the ACL of PATH to the USER:PASSWORD:PERMISSIONS arguments, creating PATH if necessary
contend   like make, for a sequential znode that only its creator may read
copy      copies the data of PATH to as many siblings as the argument specifies
delete    deletes the children of PATH
get       prints the data of PATH
remove    deletes the znode at PATH
touch     rewrites the data of every child, which triggers their watches
make      creates an ephemeral znode and keeps it until stdin closes
ls        prints the names of the children

KAZOO_TLS names a certificate directory, and KAZOO_USER has the form USER:PASSWORD.
"""
import os
import sys

from kazoo.client import KazooClient
from kazoo.exceptions import NoNodeError
from kazoo.security import make_acl, make_digest_acl

host, command, path, *arguments = sys.argv[1:]
options = {}
if tls := os.environ.get("KAZOO_TLS"):
    options.update(use_ssl=True, ca=f"{tls}/ca.crt", certfile=f"{tls}/tls.crt", keyfile=f"{tls}/tls.key")
if user := os.environ.get("KAZOO_USER"):
    options.update(auth_data=[("digest", user)])
client = KazooClient(hosts=host, timeout=10, randomize_hosts=False, **options)
client.start()


def acl(entry):
    name, password, letters = entry.split(":")
    flags = {flag: flag[0] in letters for flag in ["create", "delete", "read", "write", "admin"]}
    return make_acl("world", name, **flags) if name == "anyone" else make_digest_acl(name, password, **flags)


if command.endswith("Lock"):
    lock = getattr(client, command)(path, "kazoo")
    with lock:
        print(client.exists(f"{path}/{lock.node}").czxid, flush=True)
        sys.stdin.read()
elif command == "acl":
    client.ensure_path(path)
    client.set_acls(path, [acl(entry) for entry in arguments])
elif command == "contend":
    client.ensure_path(os.path.dirname(path))
    client.create(path, b"", acl=[acl("owner:secret:cdrwa")], ephemeral=True, sequence=True)
    print("made", flush=True)
    sys.stdin.read()
elif command == "copy":
    data = client.get(path)[0]
    for first in range(0, int(arguments[0]), 500):
        transaction = client.transaction()
        for number in range(first, first + 500):
            transaction.create(f"{path}-{number:06}", data)
        transaction.commit()
elif command == "delete":
    for child in client.get_children(path):
        try:
            client.delete(f"{path}/{child}")
        except NoNodeError:
            pass
elif command == "get":
    print(client.get(path)[0].decode(), flush=True)
elif command == "remove":
    client.delete(path)
elif command == "touch":
    for child in client.get_children(path):
        client.set(f"{path}/{child}", client.get(f"{path}/{child}")[0])
elif command == "make":
    client.create(path, b"", ephemeral=True)
    print("made", flush=True)
    sys.stdin.read()
else:
    print(*client.get_children(path), flush=True)
client.stop()
