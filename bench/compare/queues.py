"""Measures how the cost of a grant grows with the queue, for the clients of the HTTP API."""

import manual
from clusters import cpu_seconds
from columns import GO, TYPESCRIPT, Client
from generators import Generators, new_prefix
from report import lead_of, spread
from workloads import NATIVE, Target

WAITERS = (1_000, 10_000)
# A long queue takes seconds to form.
SECONDS = 8


def cpu_ms_per_grant(generators: Generators, client: Client, waiters: int) -> float:
    """Counts the servers and the load generator."""
    before = cpu_seconds()
    response = generators.call(client, "run", "handovers", waiters, 1, new_prefix(), SECONDS)
    return 1_000 * (cpu_seconds() - before) / int(response.split()[0])


def compare(targets: dict[str, Target], runs: int) -> str:
    rows = []
    with targets[NATIVE].cluster:
        for title, client in ("Go", GO), ("TypeScript", TYPESCRIPT):
            costs = []
            for run in range(runs):
                with Generators(targets, run) as generators:
                    costs.append([cpu_ms_per_grant(generators, client, it) for it in WAITERS])
            short, long = zip(*costs, strict=True)
            rows.append([title, spread(short), spread(long), f"**{spread(lead_of(long, short))}**"])
    header = [*(f"{count:,} waiters" for count in WAITERS), "Growth"]
    return manual.table("CPU time per grant (ms)", header, rows)
