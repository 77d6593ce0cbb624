"""Writes generated sections of docs/reference/performance.md."""

import os
import platform
from collections.abc import Sequence
from pathlib import Path

from clusters import BenchError, find, output

END = "<!-- End of the generated results. -->\n"


def machine() -> str:
    processor = find(r"Model name:\s*(.+)", output("env", "LC_ALL=C", "lscpu"))
    kernel = find(r"(\d+\.\d+)", platform.release())
    return f"{len(os.sched_getaffinity(0))} cores ({processor}), Linux {kernel}"


def table(subject: str, header: Sequence[str], rows: list[list[str]]) -> str:
    lines = [[subject, *header], ["---", *["---:"] * len(header)], *rows]
    return "".join(f"| {' | '.join(cells)} |\n" for cells in lines)


def publish(docs: Path, begin: str, text: str) -> None:
    """Replaces the text between the marker `begin` and the next end marker."""
    page = docs / "reference/performance.md"
    before, _, rest = page.read_text("utf-8").partition(begin)
    _, end, after = rest.partition(END)
    if not end:
        raise BenchError(f"{page} lacks the markers around the generated results")
    page.write_text(f"{before}{begin}\n{text}\n{END}{after}", "utf-8")
