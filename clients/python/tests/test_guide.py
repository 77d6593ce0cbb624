"""Runs the guide's examples, and compares what they print with the output that it shows."""

import re
import signal

import pytest
from support import REPOSITORY, Server, is_free


def blocks(text, language):
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)


def sections(page):
    """Returns the text of each section that has an example, by its heading."""
    parts = re.split(r"\n##+ (.*)\n", (REPOSITORY / "docs" / page).read_text("utf-8"))
    return {
        title: text
        for title, text in zip(parts[1::2], parts[2::2], strict=True)
        if blocks(text, "python")
    }


GUIDE = sections("guides/python.md")
(CONNECT,) = blocks(GUIDE.pop("Connecting"), "python")


def normalize(outputs):
    """Hides times, and replaces each fencing token with its rank, which preserves their order."""
    text = "\n\n".join(it.strip() for it in outputs)
    text = re.sub(r"\d{4}-\d\d-\d\d( \d\d:\d[05])?", "TIME", text)
    tokens = sorted(set(re.findall(r"\d{16}", text)))
    return re.sub(r"\d{16}", lambda it: f"TOKEN-{tokens.index(it[0])}", text)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """A separate server, because the examples have fixed keys."""
    server = Server(tmp_path_factory.mktemp("guide"))
    yield server
    server.stop()


@pytest.mark.parametrize("title", GUIDE)
def test_example_prints_the_shown_output(title, script, server, monkeypatch):
    monkeypatch.setenv("LOCKKEEPER_URL", server.url)
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    (code,) = blocks(GUIDE[title], "python")
    if title != "Quick start":
        code = CONNECT + code

    def run():
        # Warnings depend on the load. The empty namespace tests the imports.
        example = script(f"logging.disable(logging.WARNING); exec({code!r}, {{}})")
        if title != "Leader election":
            return example.finish()
        elected = example.line()
        example.process.terminate()
        return f"{elected}\n{example.finish()}"

    shown = blocks(GUIDE[title], "text")
    assert shown, "the example has no output block"
    assert normalize([run() for _ in shown]) == normalize(shown)


def test_handler_releases_before_it_raises_the_signal_again(script, other, name):
    (handler,) = blocks(sections("reference/python-lock-lifetime.md")["Signal handlers"], "python")
    script(f"""
        client = lockkeeper.connect(URL, ttl=300)
        lock = client.lock(NAME).acquire()
        exec({handler!r})
        signal.signal(signal.SIGTERM, terminate)
        signal.raise_signal(signal.SIGTERM)
    """).finish(-signal.SIGTERM)
    assert is_free(other, name)
