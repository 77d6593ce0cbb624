"""Greenlets and the native threads of gevent's pool share one client."""

import pytest


@pytest.mark.parametrize("descriptors", [64, 1])
def test_greenlets_and_pool_threads_take_turns(script, descriptors):
    worker = script(f"""
        from gevent import get_hub, monkey, spawn
        monkey.patch_all(ssl=False)
        lockkeeper._sleep._OWN_MAX = {descriptors}
        request, tokens = lockkeeper.Client(URL).lock(NAME), []

        def take_turns():
            for _ in range(10):
                with request as lock:
                    tokens.append(lock.token)
                    time.sleep(0.001)
                    assert tokens[-1] == lock.token

        in_thread = get_hub().threadpool.spawn
        for starters in [in_thread] * 2, [spawn, in_thread] * 4:
            for job in [start(take_turns) for start in starters]:
                job.get()
        say(len(tokens))
    """)
    assert worker.line() == "100"
    worker.finish()


def test_close_waits_for_the_lock_of_another_greenlet(script):
    script("""
        from gevent import monkey, spawn
        monkey.patch_all(ssl=False)
        client = lockkeeper.connect(URL, ttl=300)
        with client.lock(NAME) as lock:
            closing = spawn(client.close)
            while client.session_id:
                time.sleep(0.001)
            lock.confirm()
        assert closing.get()
    """).finish()
