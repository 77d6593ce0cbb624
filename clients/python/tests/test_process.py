"""The GIL, signals, file descriptors and interpreter exit."""

import signal
import subprocess
from pathlib import Path

import pytest
from support import LIMIT, SHORT_TTL, is_free, until


def test_heartbeats_continue_while_the_gil_is_held(script):
    script(f"""
        import ctypes
        with lockkeeper.connect(URL, ttl={SHORT_TTL}) as client, client.lock(NAME) as lock:
            lock.add_listener(lambda event: None)
            # PyDLL does not release the GIL during the call.
            ctypes.PyDLL(None).usleep({int(2.2e6 * SHORT_TTL)})
            lock.confirm()
    """).finish()


def test_waiting_threads_leave_descriptors_for_the_process(script):
    outcomes = script("""
        import collections, resource
        resource.setrlimit(resource.RLIMIT_NOFILE, (128, 128))
        client, cancel = lockkeeper.connect(URL), lockkeeper.Cancellation()
        queued, outcomes = threading.Semaphore(0), []

        def wait(cancel):
            try:
                with client.lock(NAME, cancel=cancel, on_wait=lambda _: queued.release()):
                    outcomes.append("granted")
            except lockkeeper.Cancelled:
                outcomes.append("cancelled")

        with client.lock(NAME) as lock:
            threads = [threading.Thread(target=wait, args=(it,)) for it in [None, cancel] * 150]
            for thread in threads:
                thread.start()
                queued.acquire()
            with lockkeeper.connect(URL) as other:
                assert other.lock(NAME).try_acquire() is None
            assert not lock.wait_lost(0.01)
            cancel.cancel()
            for thread in threads[1::2]:
                thread.join()
        for thread in threads:
            thread.join()
        say(dict(collections.Counter(outcomes)))
    """).finish()
    assert outcomes == "{'cancelled': 150, 'granted': 150}"


def test_threads_can_wait_after_the_process_has_run_out_of_descriptors(script):
    script("""
        import contextlib, resource
        from concurrent.futures import ThreadPoolExecutor
        resource.setrlimit(resource.RLIMIT_NOFILE, (128, 128))
        client, queued = lockkeeper.connect(URL), threading.Semaphore(0)

        def wait():
            client.lock(NAME, on_wait=lambda _: queued.release()).acquire().release()

        with ThreadPoolExecutor(8) as pool, client.lock(NAME):
            with contextlib.suppress(OSError):
                while True:
                    os.dup(0)
            waiters = [pool.submit(wait) for _ in range(8)]
            assert all(queued.acquire(timeout=30) for _ in waiters)
        for waiter in waiters:
            waiter.result()
    """).finish()


WAITS = {
    "blocking": "lockkeeper.connect(URL).lock(NAME, on_wait=say).acquire()",
    "asyncio": "asyncio.run(lockkeeper.aio.Client(URL).lock(NAME, on_wait=say).acquire())",
}


@pytest.mark.parametrize("api", WAITS)
def test_ctrl_c_interrupts_a_wait(script, client, name, api):
    with client.lock(name):
        waiter = script(WAITS[api])
        assert "position=1" in waiter.line()
        # Python itself misses a signal that arrives just before a blocking system call.
        until(lambda: waiter.process.send_signal(signal.SIGINT) or has_exited(waiter))
        waiter.finish(-signal.SIGINT)
    until(lambda: is_free(client, name))


def has_exited(script):
    try:
        return script.process.wait(2) is not None
    except subprocess.TimeoutExpired:
        return False


def test_ctrl_c_at_any_line_of_acquire_releases_the_lock(script):
    interruptions = script("""
        client, errors = lockkeeper.connect(URL), []

        def acquire_until(step):
            def trace(frame, event, arg):
                nonlocal step
                # A value that is being returned is left to the garbage collector.
                if event == "line" and (step := step - 1) == 0:
                    raise KeyboardInterrupt
                return trace

            request = client.lock(NAME, timeout=20)
            sys.settrace(trace)
            try:
                return request.acquire()
            except KeyboardInterrupt as error:
                errors.append(error)  # The traceback keeps every frame alive.
            finally:
                sys.settrace(None)

        for step in range(1, 160):
            if lock := acquire_until(step):
                lock.release()
            client.lock(NAME, timeout=20).acquire().release()
        say(len(errors))
    """).finish()
    assert 20 < int(interruptions) < 159


@pytest.mark.parametrize(
    ("ending", "status"),
    [("", 0), ("sys.exit(3)", 3), ("raise KeyError", 1), ("raise KeyboardInterrupt", -2)],
)
def test_exit_releases_held_locks(script, client, name, ending, status):
    script(f"""
        client = lockkeeper.connect(URL, ttl=300)
        lock = client.lock(NAME).acquire()
        {ending}
    """).finish(status)
    until(lambda: is_free(client, name))


def test_locks_are_still_held_in_atexit_functions(script):
    output = script("""
        import atexit
        atexit.register(lambda: say(lock.confirm(), lock.held))
        lock = lockkeeper.connect(URL).lock(NAME).acquire()
    """).finish()
    assert output == "None True"


def test_exit_with_busy_daemon_threads_and_pending_tasks(script, client, name):
    source = """
        client, async_client = lockkeeper.connect(URL, ttl=300), lockkeeper.aio.Client(URL, ttl=300)
        name = f"{NAME}/{os.getpid()}"
        lock = client.lock(name).acquire()
        lock.add_listener(say)

        def churn(index):
            while True:
                with client.lock(f"{name}/{index % 2}"):
                    client.once(f"{name}/once", input=[index % 1]).run(lambda _: [1])

        waits = [client.lock(name).acquire, lambda: asyncio.run(async_client.lock(name).acquire())]
        for target in waits + [lambda index=index: churn(index) for index in range(4)]:
            threading.Thread(target=target, daemon=True).start()
        while client.stats().granted < 30 or not async_client.stats().waiting:
            time.sleep(0.001)
    """
    for process in [script(source) for _ in range(6)]:
        assert process.finish() == ""
        until(lambda process=process: is_free(client, f"{name}/{process.process.pid}"))


def test_exit_does_not_wait_for_an_unresponsive_server(script, proxy):
    holder = script(
        """
        lock = lockkeeper.connect(URL, ttl=300, connect_timeout=300).lock(NAME).acquire()
        say("held")
        sys.stdin.read()
        """,
        proxy.url,
    )
    assert holder.line() == "held"
    proxy.black_hole()
    holder.finish()


@pytest.mark.skipif(not Path("/proc/self/task").exists(), reason="needs the Linux /proc")
def test_signal_sent_to_a_stopped_process_interrupts_its_wait(script, client, name):
    source = """
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        client = lockkeeper.connect(URL)
        with client.lock(NAME + "/held", shared=True) as lock:
            lock.add_listener(say)
            client.lock(NAME, on_wait=say).acquire()
    """
    with client.lock(name):
        for _ in range(6):
            waiter = script(source)
            waiter.line()
            until(lambda waiter=waiter: thread_states(waiter) == {"S"})
            waiter.process.send_signal(signal.SIGSTOP)
            until(lambda waiter=waiter: thread_states(waiter) == {"T"})
            # The first thread that resumes receives the signal, unless it blocks the signal.
            waiter.process.send_signal(signal.SIGTERM)
            waiter.process.send_signal(signal.SIGCONT)
            assert waiter.process.wait(LIMIT) == 0


def thread_states(script):
    threads = Path(f"/proc/{script.process.pid}/task").glob("*/stat")
    return {stat.read_text().rpartition(") ")[2][0] for stat in threads}


def test_result_is_stored_when_no_descriptor_is_free(script, client, name):
    output = script("""
        import resource
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)

        def work(attempt):
            # Other threads can be using all the descriptors that the client has opened.
            lockkeeper._sleep._pool._idle.clear()
            resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
            return "receipt"

        say(lockkeeper.connect(URL).once(NAME).run(work))
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    """).finish()
    assert output == "receipt"
    assert client.once(name).begin().result == "receipt"
