// Sends releases and job outcomes. These requests continue after their caller has stopped waiting,
// because servers restart all TTLs after an outage.

import { now } from "./clock";
import type { Route } from "./responses";
import { isOutage, type Reply, type Transport } from "./transport";

const RETRY_MS = 600_000;
/** Beyond this number, failed requests are dropped, and their handles expire. */
const PENDING_MAX = 10_000;

type Predicate = (reply: Reply) => boolean;

export class Cleanup {
  readonly #pending = new Set<Promise<Reply>>();

  constructor(private readonly transport: Transport) {}

  release(handle: string, undo?: true): Promise<Reply> {
    return this.#start("release", { handle, undo }, isOutage);
  }

  /** `isTemporary` sees the reply to each attempt, and returns whether a retry can succeed. */
  endJob(fields: Record<string, unknown>, isTemporary: Predicate): Promise<Reply> {
    return this.#start("once/end", fields, isTemporary);
  }

  async drained(): Promise<void> {
    while (this.#pending.size > 0) await Promise.all(this.#pending);
  }

  #start(route: Route, fields: Record<string, unknown>, isTemporary: Predicate): Promise<Reply> {
    const shouldRepeat = (reply: Reply) => isTemporary(reply) && this.#pending.size <= PENDING_MAX;
    const request = { route, body: () => fields, until: now() + RETRY_MS, shouldRepeat };
    const task = this.transport.send(request).finally(() => this.#pending.delete(task));
    this.#pending.add(task);
    return task;
  }
}
