import pytest
from support import LIMIT, SHORT_TTL, is_free

CHILDREN = {
    "leaves the block": """
        try:
            request.__exit__(None, None, None)
        except lockkeeper.LockLost as error:
            assert error.reason == "forked"
        else:
            sys.exit("no LockLost")
    """,
    "collects garbage": """
        del client, request, lock, attempt
        gc.collect()
    """,
    "closes the client": """
        client.close()
    """,
    "uses inherited objects": """
        assert (lock.held, lock.remaining, lock.state, attempt.held) == (False, 0, "lost", False)
        assert lock.wait_lost() and list(lock.events()) == ["lost"]
        assert client.session_id is None and client.stats().held == 0
        for call in (lock.release, lock.confirm, lock.reenter, lock.check, attempt.done):
            try:
                call()
            except lockkeeper.LockLost:
                continue
            sys.exit(f"{call} succeeded")
    """,
    "opens its own session": """
        assert request.try_acquire() is None
        with client.lock(NAME + "/child") as own:
            assert own.session_id != lock.session_id
    """,
}


@pytest.mark.parametrize("action", CHILDREN)
def test_child_does_not_affect_the_parents_locks(script, action):
    script(f"""
        client = lockkeeper.connect(URL)
        request = client.lock(NAME)
        lock = request.__enter__()
        attempt = client.once(NAME + "/job").begin()
        if os.fork() == 0:
            exec("if True:" + {CHILDREN[action]!r})
            sys.exit()
        assert os.wait()[1] == 0
        lock.confirm()
        attempt.done()
        request.__exit__(None, None, None)
        assert client.stats().connections == 1
    """).finish()


def test_child_does_not_keep_the_lock_of_a_killed_parent(script, client, name):
    parent = script(f"""
        client = lockkeeper.connect(URL, ttl={SHORT_TTL})
        lock = client.lock(NAME).acquire()
        if os.fork() == 0:
            own = client.lock(NAME + "/child").acquire()
            say("ready")
        sys.stdin.read()
    """)
    assert parent.line() == "ready"
    parent.process.kill()
    with client.lock(name, timeout=LIMIT):
        assert not is_free(client, f"{name}/child")


def test_multiprocessing_workers_share_an_inherited_client(script):
    output = script("""
        import multiprocessing
        client = lockkeeper.connect(URL)

        def work(_):
            return client.once(NAME, input=0).run(lambda attempt: os.getpid())

        def fail(_):
            client.once(NAME, input=1).run(print)

        with multiprocessing.get_context("fork").Pool(4) as pool:
            say(len(set(pool.map(work, range(20), 1))))
            try:
                pool.apply(fail, [0])
            except lockkeeper.InputMismatch as error:
                say(error.code)
    """).finish()
    assert output.split() == ["1", "LK-OTHER-INPUT"]


def test_fork_waits_for_the_first_asyncio_request(script):
    source = """
        import importlib.abc
        is_importing = threading.Event()

        class Slow(importlib.abc.MetaPathFinder):
            def find_spec(self, name, path, target=None):
                if name == "anyio._backends" and not is_importing.is_set():
                    is_importing.set()
                    time.sleep(0.2)

        async def cycle(name):
            async with lockkeeper.aio.connect(URL) as client, client.lock(name):
                pass

        sys.meta_path.insert(0, Slow())
        thread = threading.Thread(target=lambda: asyncio.run(cycle(NAME)))
        thread.start()
        is_importing.wait()
        if os.fork() == 0:
            signal.alarm(20)
            asyncio.run(cycle(NAME + "/child"))
            os._exit(0)
        say(os.wait()[1])
        thread.join()
    """
    assert script(source).finish() == "0"


def test_first_native_calls_give_no_other_thread_a_chance_to_fork(script, client, name):
    source = """
        import operator
        from functools import partial
        from lockkeeper import _native

        ticks = [0]

        def tick():
            while True:
                ticks[0] += 1

        def releases_gil(function):
            # No bytecode runs between these steps. During the first, the thread requests the GIL.
            read = partial(operator.getitem, ticks, 0)
            steps = map(operator.call, [partial(sum, range(2_000_000)), read, function, read])
            results = []
            try:
                results += steps
            except _native.Failure:
                results += [None, ticks[0]]
            return results[1] != results[3]

        client = lockkeeper.connect(URL)
        native, wakeup = client._native, _native.Wakeup()
        options = client.lock(NAME, timeout=0)._options
        sys.setswitchinterval(0.0001)
        threading.Thread(target=tick, daemon=True).start()
        say(any(releases_gil(partial(time.sleep, 0.01)) for _ in range(100)))
        say(releases_gil(native.stats))
        say(releases_gil(partial(native.acquire, options, False)))
        say(releases_gil(partial(native.begin, client.once(NAME + "/job")._options, False)))
        busy = native.acquire(options, False)
        while not busy.poll(wakeup, 0):
            time.sleep(0.01)
        say(releases_gil(busy.result))
    """
    with client.lock(name):
        assert script(source).finish().split() == ["True"] + 4 * ["False"]


def test_forks_under_load(script, server):
    source = """
        client, async_client = lockkeeper.connect(URL), lockkeeper.aio.Client(URL)
        stop = lockkeeper.Cancellation()

        def cycle(name):
            with client.lock(name, timeout=60):
                pass

        async def async_cycle(name):
            async with async_client.lock(name, timeout=60):
                pass

        def repeat(action):
            while not stop.cancelled:
                action()

        actions = [
            lambda: cycle(NAME + "/busy"),
            lambda: cycle(NAME + "/busy"),
            lambda: asyncio.run(async_cycle(NAME + "/busy")),
            lambda: lockkeeper.connect(URL).close(),
        ]
        threads = [threading.Thread(target=repeat, args=[action]) for action in actions]
        with client.lock(NAME) as lock:
            for thread in threads:
                thread.start()
            try:
                for index in range(int(os.environ.get("FORKS", 100))):
                    if os.fork() == 0:
                        signal.alarm(60)
                        try:
                            cycle(NAME + "/child")
                            asyncio.run(async_cycle(NAME + "/child"))
                            assert not lock.held
                            client.close()
                            os._exit(0)
                        finally:
                            __import__("traceback").print_exc()
                            os._exit(1)
                    status = os.wait()[1]
                    assert status == 0, f"child {index} ended with the wait status {status}"
            finally:
                stop.cancel()
                for thread in threads:
                    thread.join()
        say(client.stats().connections)
    """
    # A host name adds the resolver's threads to the load.
    assert script(source, f"lockkeeper://localhost:{server.port}").finish() == "1"
