"""Callbacks whose bodies would not run when they are called."""

import asyncio
import functools

import lockkeeper
import pytest
from support import is_free


def generator(_):
    yield


async def async_generator(_):
    yield


async def coroutine(_):
    pass


class AsyncCallable:
    async def __call__(self, _):
        pass


@pytest.mark.parametrize(
    "work", [generator, async_generator, functools.partial(generator), coroutine, AsyncCallable()]
)
def test_deferring_functions_are_rejected_before_the_request(client, name, work):
    for start in (
        client.once(name).run,
        client.lock(name).keep_running,
        lambda work: client.lock(name, on_wait=work),
        lambda work: client.once(name, on_wait=work),
    ):
        with pytest.raises(TypeError, match=r"(generator|coroutine) function"):
            start(work)
    assert client.once(name).run(lambda _: 1) == 1


@pytest.mark.parametrize("function", [generator, async_generator, coroutine])
def test_work_that_returns_deferred_work_fails(client, name, function):
    for start in (client.lock(name).keep_running, client.once(name).run):
        with pytest.raises(TypeError, match="work returned a"):
            start(lambda lease: function(lease))
    assert is_free(client, name)


def test_asyncio_rejects_generators_and_a_missing_await(server, name):
    async def forgets_await(lease):
        return coroutine(lease)

    async def main():
        async with lockkeeper.aio.connect(server.url) as client:
            for start in (client.lock(name).keep_running, client.once(name).run):
                for work in (generator, async_generator, forgets_await):
                    with pytest.raises(TypeError, match=r"generator function|awaitable"):
                        await start(work)

    asyncio.run(main())
