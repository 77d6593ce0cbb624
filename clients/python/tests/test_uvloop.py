"""Blocks on uvloop, which has no attribute for its queue of callbacks."""

import asyncio
import contextlib
import threading

import pytest
import uvloop
from lockkeeper import aio
from support import LIMIT


@pytest.mark.parametrize("is_task", [False, True])
def test_shielded_thread_is_awaited_after_an_immediate_cancellation(server, name, is_task):
    gate = threading.Event()

    async def main():
        loop = asyncio.get_running_loop()
        async with aio.connect(server.url) as client:
            with contextlib.suppress(asyncio.CancelledError):
                async with client.lock(name):
                    loop.call_later(0.3, gate.set)
                    asyncio.current_task().cancel()
                    if is_task:
                        await asyncio.shield(asyncio.to_thread(gate.wait, LIMIT))
                    else:
                        await asyncio.shield(loop.run_in_executor(None, gate.wait, LIMIT))
            assert gate.is_set()

    uvloop.run(main())
