"""Event loops and tracers that change how asyncio runs tasks and threads."""

import asyncio
import contextlib
import functools
import warnings

RUNTIMES = ["asyncio", "uvloop", "sentry", "uvloop+sentry", "opentelemetry"]


@contextlib.contextmanager
def opentelemetry():
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        from opentelemetry.instrumentation.asyncio import AsyncioInstrumentor
        from opentelemetry.instrumentation.threading import ThreadingInstrumentor

    with contextlib.ExitStack() as exits:
        for instrumentor in AsyncioInstrumentor(), ThreadingInstrumentor():
            instrumentor.instrument()
            exits.callback(instrumentor.uninstrument)
        yield


def start_sentry():
    """Without a DSN, Sentry sends nothing."""
    import sentry_sdk
    from sentry_sdk.integrations.asyncio import AsyncioIntegration, patch_asyncio

    sentry_sdk.init(dsn="", default_integrations=False, integrations=[AsyncioIntegration()])
    if asyncio.get_running_loop().get_task_factory() is None:
        # The integration patches only the process's first loop.
        patch_asyncio()
    assert asyncio.get_running_loop().get_task_factory() is not None


def in_runtime(test):
    """Runs a coroutine function in the runtime that its argument `runtime` names."""

    @functools.wraps(test)
    def run(**fixtures):
        import uvloop

        parts = fixtures["runtime"].split("+")

        async def main():
            if "sentry" in parts:
                start_sentry()
            await test(**fixtures)

        with opentelemetry() if "opentelemetry" in parts else contextlib.nullcontext():
            (uvloop.run if "uvloop" in parts else asyncio.run)(main())

    return run
