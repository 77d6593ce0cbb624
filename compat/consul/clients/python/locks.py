"""Checks locks through py-consul or python-consul2, which both install the module `consul`.

Usage: locks.py HOST:PORT
"""

import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any

import consul

KEY = "locks/a"
UNKNOWN_SESSION = "11111111-2222-3333-4444-555555555555"


def check(name: str, got: object, want: object) -> None:
    print(f"ok {name}" if got == want else f"FAILED {name}: got {got!r}, want {want!r}")


def error_of(call: Callable[[], object]) -> Exception | None:
    try:
        call()
    except consul.ConsulException as error:
        return error
    return None


def connect() -> consul.Consul:
    host, port = sys.argv[1].split(":")
    return consul.Consul(host=host, port=int(port))


def only(result: dict[str, Any] | list[dict[str, Any]]) -> dict[str, Any]:
    """Return the session, which one of the two packages wraps in a list."""
    return result[0] if isinstance(result, list) else result


def check_lock(client: consul.Consul) -> None:
    kv, sessions = client.kv, client.session
    first = sessions.create(name="first", ttl=60, behavior="delete", lock_delay=1, checks=[])
    second = sessions.create(ttl=60)
    info = only(sessions.info(first)[1])
    fields = [info[field] for field in ("Name", "TTL", "Behavior", "LockDelay")]
    check("session has its settings", fields, ["first", "60s", "delete", 10**9])
    check("session is renewed", only(sessions.renew(first))["ID"], first)

    check("free key is acquired", kv.put(KEY, "one", acquire=first), True)
    check("held key is refused", kv.put(KEY, "two", acquire=second), False)
    index, held = kv.get(KEY)
    check("key shows its holder", (held["Session"], held["Value"]), (first, b"one"))

    with ThreadPoolExecutor() as pool:
        waiter = pool.submit(connect().kv.get, KEY, index=index, wait="30s")
        check("query blocks", wait([waiter], timeout=0.3).done, set())
        check("key is released", kv.put(KEY, "free", release=first), True)
        later_index, free = waiter.result(timeout=10)
    woken = (free.get("Session"), int(later_index) > int(index))
    check("release wakes the query", woken, (None, True))

    check("next session acquires", kv.put(KEY, "two", acquire=second), True)
    check("session is destroyed", sessions.destroy(second), True)
    check("destruction releases the key", kv.get(KEY)[1].get("Session"), None)
    check(
        "ended session is not found",
        type(error_of(lambda: sessions.renew(second))),
        consul.NotFound,
    )
    error = error_of(lambda: kv.put("locks/b", "", acquire=UNKNOWN_SESSION))
    check("unknown session is an error", "invalid session" in str(error), True)


def check_keys(client: consul.Consul) -> None:
    kv = client.kv
    index, missing = kv.get("keys/a")
    check("missing key has an index", (missing, int(index) > 0), (None, True))
    check("cas 0 only creates", [kv.put("keys/a", value, cas=0) for value in "12"], [True, False])
    check(
        "cas accepts ModifyIndex",
        kv.put("keys/a", "3", cas=kv.get("keys/a")[1]["ModifyIndex"]),
        True,
    )
    check("keys are listed", kv.get("keys/", keys=True)[1], ["keys/a"])
    response = client.txn.put([{"KV": {"Verb": "get", "Key": "keys/a"}}])
    check("transaction reads", response["Results"][0]["KV"]["Value"], "Mw==")


def check_agent(client: consul.Consul) -> None:
    check("leader is the only peer", client.status.peers(), [client.status.leader()])
    check("agent has a datacenter", client.agent.self()["Config"]["Datacenter"], "dc1")


if __name__ == "__main__":
    for scenario in (check_lock, check_keys, check_agent):
        scenario(connect())
