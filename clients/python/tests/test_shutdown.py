"""A process that stops hands over its unused locks, and never a lock that is still in use."""

import asyncio
import queue
import signal
from concurrent.futures import ThreadPoolExecutor

import lockkeeper
import pytest
from support import LIMIT, SHORT_TTL, is_free, never, until

# The main thread has a lock, and a daemon thread runs a job until it reads a line.
WORKER = """
        client, started = lockkeeper.connect(URL, ttl=TTL), threading.Event()
        own = client.lock(NAME + "/own").acquire()

        def work(attempt):
            global lease
            lease = attempt
            started.set()
            os.read(0, 1)
            return attempt.state

        worker = threading.Thread(target=client.once(NAME).run, args=[work], daemon=True)
        worker.start()
        started.wait()
        say("working")
"""


def start_worker(script, ending, ttl=300):
    holder = script(f"{WORKER.replace('TTL', str(ttl))}        {ending}")
    assert holder.line() == "working"
    return holder


@pytest.mark.parametrize("ending", ["assert client.close()", "with client: pass"])
def test_close_releases_own_locks_and_waits_for_other_threads(script, other, name, ending):
    holder = start_worker(script, ending)
    until(lambda: is_free(other, f"{name}/own"))
    assert not is_free(other, name)
    holder.finish()
    assert other.once(name).run(never) == "held"


def test_close_reports_a_loss_after_one_ttl_and_the_lease_expires(script, other, name):
    ending = "say(client.close(), lease.state.value); signal.pause()"
    assert start_worker(script, ending, SHORT_TTL).line() == "False lost"
    until(lambda: is_free(other, name))


def test_lock_stays_held_after_the_drain_until_its_job_returns(script, other, name):
    hook = "threading.excepthook = lambda it: say(it.exc_value.reason)"
    holder = start_worker(script, f"{hook}; say(client.close(drain=0.05)); worker.join()")
    assert holder.line() == "False"
    until(lambda: is_free(other, f"{name}/own"))
    assert not is_free(other, name)
    assert holder.finish() == "closed"
    with pytest.raises(lockkeeper.RunInterrupted):
        other.once(name, timeout=LIMIT).run(never)


@pytest.mark.parametrize("checks", [False, True])
@pytest.mark.parametrize("closer", ["thread", "signal"])
def test_job_that_outlasts_close_is_recorded_unless_it_saw_the_loss(
    script, other, name, closer, checks
):
    script(f"""
        def work(attempt):
            if {closer == "signal"}:
                signal.raise_signal(signal.SIGTERM)
            else:
                asyncio.run(asyncio.to_thread(client.close, drain=0))
            return attempt.held if {checks} else "complete"

        client = lockkeeper.connect(URL, ttl=300)
        signal.signal(signal.SIGTERM, lambda *_: client.close())
        try:
            client.once(NAME).run(work)
        except lockkeeper.LockLost:
            assert {checks}
    """).finish()
    again = other.once(name, timeout=LIMIT, repeat_interrupted=True).run(lambda _: "repeated")
    assert again == ("repeated" if checks else "complete")


def test_exit_does_not_release_the_lock_of_a_daemon_thread(script, other, name):
    assert start_worker(script, "").process.wait(LIMIT) == 0
    until(lambda: is_free(other, f"{name}/own"))
    assert not is_free(other, name)


def test_exit_releases_the_lock_of_a_finished_thread(script, other, name):
    script("""
        lock = asyncio.run(asyncio.to_thread(lockkeeper.Client(URL, ttl=300).lock(NAME).acquire))
    """).finish()
    until(lambda: is_free(other, name))


@pytest.mark.parametrize("first", ["del args", "signal.signal(signal.SIGTERM, signal.SIG_DFL)"])
def test_close_in_a_signal_handler_keeps_the_interrupted_lock(script, other, name, first):
    holder = script(f"""
        def stop(*args):
            {first}
            say(client.close())

        signal.signal(signal.SIGTERM, stop)
        client = lockkeeper.connect(URL, ttl=300)
        try:
            with client.lock(NAME) as lock:
                signal.raise_signal(signal.SIGTERM)
                sys.stdin.read()
                say(lock.held, lock.wait_lost(0))
        except lockkeeper.LockLost as loss:
            say(loss.reason)
    """)
    closed = holder.line()
    assert (is_free(other, name), closed) == (False, "False")
    assert holder.finish() == "False True\nclosed"
    assert is_free(other, name)


def test_close_waits_for_a_task_that_took_over_a_lock(script, other, name):
    holder = script("""
        async def work(lock):
            async with lock:
                say("working")
                await asyncio.to_thread(sys.stdin.read)

        async def main():
            async with lockkeeper.aio.connect(URL, ttl=300) as client:
                own = await client.lock(NAME + "/own").acquire()
                task = asyncio.create_task(work(await client.lock(NAME).acquire()))
                await asyncio.sleep(0)
            await task

        asyncio.run(main())
    """)
    holder.line()
    until(lambda: is_free(other, f"{name}/own"))
    assert not is_free(other, name)
    holder.finish()
    assert is_free(other, name)


@pytest.mark.parametrize("api", ["blocking", "asyncio"])
def test_close_stops_a_leader_before_it_releases_the_lock(server, other, name, pool, api):
    steps = queue.Queue()

    def lead(leader):
        steps.put("leading")
        leader.sleep(3600)
        leader.confirm()
        steps.put("stopped")

    async def lead_async(lease):
        steps.put("leading")
        try:
            await asyncio.sleep(3600)
        finally:
            # This cleanup is longer than a lost lock would allow.
            await asyncio.sleep(0.2)
            await lease.confirm()
            steps.put("stopped")

    if api == "asyncio":
        client, work, run = lockkeeper.aio.Client(server.url, ttl=300), lead_async, asyncio.run
    else:
        client, work, run = lockkeeper.Client(server.url, ttl=300), lead, lambda result: result
    election = pool.submit(lambda: run(client.lock(name).keep_running(work)))
    assert steps.get(timeout=LIMIT) == "leading"
    assert run(client.close())
    assert steps.get_nowait() == "stopped"
    assert isinstance(election.exception(LIMIT), lockkeeper.ClientClosed)
    assert is_free(other, name)


# The process is killed as soon as the call ends. Its background thread shares the CPU and does not
# preempt the caller, so it sends a release only if the call waits for it.
KILLED_AFTER = """
        async def cancel(start):
            started = asyncio.Event()

            async def work(_):
                started.set()
                await asyncio.sleep(3600)

            task = asyncio.create_task(start(work))
            await started.wait()
            task.cancel()
            await asyncio.wait([task])

        async def main():
            client, aio = lockkeeper.Client(URL, ttl=300), lockkeeper.aio.Client(URL, ttl=300)
            cpu = min(os.sched_getaffinity(0))
            for thread in map(int, os.listdir("/proc/self/task")):
                os.sched_setaffinity(thread, [cpu])
                if thread != os.getpid():
                    os.sched_setscheduler(thread, os.SCHED_BATCH, os.sched_param(0))
            try:
                CALL
            except SystemExit:
                pass
            os.kill(os.getpid(), signal.SIGKILL)

        asyncio.run(main())
"""


@pytest.mark.parametrize(
    "call",
    [
        "await cancel(aio.lock(NAME).keep_running)",
        "await cancel(aio.once(NAME).run)",
        "with client.lock(NAME): sys.exit()",
        "client.once(NAME).run(str)",
        "client.once(NAME).run(str); client.once(NAME).run(str)",
    ],
)
def test_release_does_not_depend_on_exit_handlers(script, other, name, call):
    script(KILLED_AFTER.replace("CALL", call)).finish(-signal.SIGKILL)
    until(lambda: is_free(other, name))


def test_cancelled_waiter_leaves_the_queue_without_exit_handlers(script, other, name):
    call = "await cancel(lambda work: aio.lock(NAME, on_wait=work).keep_running(work))"
    with other.lock(name):
        script(KILLED_AFTER.replace("CALL", call)).finish(-signal.SIGKILL)
    until(lambda: is_free(other, name))


@pytest.mark.parametrize(
    ("call", "drain", "result"), [("signal.raise_signal(15)", 300, False), ("stop()", None, True)]
)
def test_close_in_a_handler_waits_for_other_threads(script, other, name, call, drain, result):
    handler = f"stop = lambda *_: (say(client.close(drain={drain})), os._exit(0))"
    holder = start_worker(script, f"{handler}; signal.signal(15, stop); {call}")
    assert not is_free(other, name)
    assert holder.finish() == str(result)
    assert other.once(name, timeout=LIMIT).run(never) == "held"


def test_close_waits_for_another_job_of_its_pool_thread_and_logs_it(server, other, name, caplog):
    client = lockkeeper.connect(server.url, ttl=300)
    with ThreadPoolExecutor(1) as pool:
        lock = pool.submit(client.lock(name).acquire).result(LIMIT)
        closing = pool.submit(client.close)
        until(lambda: closing.done() or f"to release {name}" in caplog.text)
        assert not is_free(other, name)
        lock.release()
        assert closing.result(LIMIT)


@pytest.mark.parametrize("outcome", ["undone", "failed"])
def test_outcome_is_recorded_after_close_has_timed_out(client, other, name, pool, outcome):
    attempt = pool.submit(client.once(name).begin).result(LIMIT)
    assert not client.close(drain=0)
    getattr(attempt, outcome)()
    with other.once(name).begin() as begun:
        assert isinstance(begun, lockkeeper.Attempt) == (outcome == "undone")
