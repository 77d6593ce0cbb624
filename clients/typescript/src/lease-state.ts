// The state of a handle in shared memory, which either thread can read while the other is blocked.
//
// A handle is renewed from its opening, because a server can grant the lock and start a job while
// the event loop is blocked. Once a hold has claimed the handle, a missed deadline is final.

import { now, wallNow } from "./clock";
import type { Reply } from "./transport";

/** Each deadline has one writer, and two cells: for the monotonic clock and for the wall clock. */
const [GRANT, RENEWAL] = [0, 2];
/** A time at which the lock had already been granted, or 0. */
const GRANTED_BY = 4;
const POLLED_UNTIL = 5;
/** A flag is never cleared. */
const FLAGS = { lost: 6, revoked: 7, stopped: 8, claimed: 9 };
const CELLS = 10;
const MEMORY_BYTES = 512;

export class LeaseState {
  readonly #cells: BigInt64Array;
  readonly #failure: Buffer;

  constructor(readonly handle: string, readonly memory = new SharedArrayBuffer(MEMORY_BYTES)) {
    this.#cells = new BigInt64Array(memory, 0, CELLS);
    this.#failure = Buffer.from(memory, this.#cells.byteLength);
  }

  is(flag: keyof typeof FLAGS): boolean {
    return this.#load(FLAGS[flag]) !== 0;
  }

  set(flag: keyof typeof FLAGS): void {
    this.#store(FLAGS[flag], 1);
  }

  /** The time until the deadline, on the monotonic clock alone. */
  monotonicMs(): number {
    return Math.max(this.#load(GRANT), this.#load(RENEWAL)) - now();
  }

  remainingMs(): number {
    const until = (cell: number) =>
      Math.min(this.#load(cell) - now(), this.#load(cell + 1) - wallNow());
    return Math.max(until(GRANT), until(RENEWAL));
  }

  needsRenewal(): boolean {
    if (this.is("stopped") || this.is("lost")) return false;
    return !this.is("claimed") || this.remainingMs() > 0;
  }

  /** Whether the waiter's own requests keep the handle alive, so that a renewal can be skipped. */
  isPolled(): boolean {
    return !this.#load(GRANTED_BY) && now() < this.#load(POLLED_UNTIL);
  }

  setPolledUntil(time: number): void {
    this.#store(POLLED_UNTIL, time);
  }

  /** The last renewal's error. A concurrent write can garble it, so it is only for messages. */
  failure(): string {
    return this.#failure.toString().replace(/\0.*/s, "");
  }

  applyGrant(reply: Reply): void {
    this.#extend(GRANT, reply);
  }

  /** Returns false if the renewal must be repeated. */
  applyRenewal(reply: Reply): boolean {
    const { error, sent } = reply;
    // Before the grant, a server reports a queued handle as busy, and an unused one as lost.
    const mayPrecedeGrant = sent.monotonic < (this.#load(GRANTED_BY) || Infinity);
    if (mayPrecedeGrant && (error?.code === "LK-BUSY" || error?.code === "LK-LOST")) return true;
    this.#failure.fill(0).write(error?.message ?? "");
    if (error?.code === "LK-LOST") this.set("lost");
    else if (error?.code === "LK-REVOKED") this.set("revoked");
    else if (error) return false;
    else this.#extend(RENEWAL, reply);
    return true;
  }

  #extend(cell: number, { body, sent }: Reply): void {
    // A malformed response must not crash the thread, which other clients also use.
    const validMs = Number.isFinite(body.valid_ms) ? Number(body.valid_ms) : 0;
    this.#store(cell, sent.monotonic + validMs);
    this.#store(cell + 1, sent.wall + validMs);
    if (!this.#load(GRANTED_BY)) this.#store(GRANTED_BY, Math.ceil(now()));
  }

  #load(cell: number): number {
    return Number(Atomics.load(this.#cells, cell));
  }

  #store(cell: number, value: number): void {
    Atomics.store(this.#cells, cell, BigInt(Math.floor(value)));
  }
}
