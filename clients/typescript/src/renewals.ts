// Renews all of a client's locks together.

import { after, now } from "./clock";
import type { Hold } from "./hold";
import type { BatchCall, Transport } from "./transport";

export class Renewals {
  /** The holds without a renewal in progress. A stalled request does not delay these. */
  readonly #idle = new Set<Hold>();
  #dueAt = Infinity;
  #cancelTimer = () => {};

  constructor(private readonly transport: Transport, private readonly intervalMs: number) {}

  /** Renews `hold` until it is finished or lost. */
  add(hold: Hold, sent = hold.sent): void {
    this.#idle.add(hold);
    const dueAt = sent.monotonic + this.intervalMs;
    if (dueAt >= this.#dueAt) return;
    this.#dueAt = dueAt;
    this.#cancelTimer();
    this.#cancelTimer = after(dueAt - now(), () => this.#renew());
  }

  #renew(): void {
    const holds = [...this.#idle].filter((hold) => hold.remainingMs() > 0);
    this.#idle.clear();
    this.#dueAt = Infinity;
    const calls = holds.map((hold): BatchCall => ({
      body: { handle: hold.handle },
      shouldRepeat: (reply) => {
        const isDone = hold.renewed(reply);
        if (isDone) this.add(hold, reply.sent);
        return !isDone;
      },
    }));
    void this.transport.batch("renew", calls, Infinity);
  }
}
