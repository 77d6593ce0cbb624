// Sends releases and job outcomes. These requests continue after their caller has stopped waiting,
// because servers restart all TTLs after an outage.

import { nextTurn, now } from "./clock";
import { type BatchCall, isOutage, type Reply, type Transport } from "./transport";

const RETRY_MS = 600_000;
/** Beyond this number, failed requests are dropped, and their handles expire. */
const PENDING_MAX = 10_000;

type Predicate = (reply: Reply) => boolean;

export class Cleanup {
  readonly #pending = new Set<Promise<Reply>>();
  readonly #unsent: BatchCall[] = [];

  constructor(private readonly transport: Transport) {}

  /** Releases that start in the same turn of the event loop share a request. */
  release(handle: string, undo?: true): Promise<Reply> {
    if (this.#unsent.length === 0) {
      nextTurn(() => void this.transport.batch("release", this.#unsent.splice(0), Infinity));
    }
    return this.#start(isOutage, (shouldRepeat) => {
      this.#unsent.push({ body: { handle, undo }, shouldRepeat });
    });
  }

  /** `isTemporary` sees the reply to each attempt, and returns whether a retry can succeed. */
  endJob(fields: Record<string, unknown>, isTemporary: Predicate): Promise<Reply> {
    const body = () => fields;
    return this.#start(isTemporary, (shouldRepeat) => {
      void this.transport.send({ route: "once/end", body, until: Infinity, shouldRepeat });
    });
  }

  async drained(): Promise<void> {
    while (this.#pending.size > 0) await Promise.all(this.#pending);
  }

  #start(isTemporary: Predicate, send: (shouldRepeat: Predicate) => void): Promise<Reply> {
    const until = now() + RETRY_MS;
    const task = new Promise<Reply>((resolve) => send((reply) => {
      if (isTemporary(reply) && now() < until && this.#pending.size <= PENDING_MAX) return true;
      this.#pending.delete(task);
      resolve(reply);
      return false;
    }));
    this.#pending.add(task);
    return task;
  }
}
