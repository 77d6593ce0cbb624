// The state of a lease in shared memory, which either thread can read while the other is blocked.

import { now, wallNow } from "./clock";
import type { Reply } from "./transport";

const [DEADLINE, WALL_DEADLINE] = [0, 1];
/** A flag is never cleared. */
const FLAGS = { lost: 2, revoked: 3, stopped: 4 };
const CELLS = 5;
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
    return this.#load(DEADLINE) - now();
  }

  remainingMs(): number {
    return Math.min(this.monotonicMs(), this.#load(WALL_DEADLINE) - wallNow());
  }

  needsRenewal(): boolean {
    return !this.is("stopped") && !this.is("lost") && this.remainingMs() > 0;
  }

  /** The last renewal's error. A concurrent write can garble it, so it is only for messages. */
  failure(): string {
    return this.#failure.toString().trimEnd();
  }

  /** Applies a grant, or the reply to a renewal. Returns false if the renewal must be repeated. */
  apply({ body, error, sent }: Reply): boolean {
    this.#failure.fill(" ").write(error?.message ?? "");
    if (error?.code === "LK-LOST") this.set("lost");
    else if (error?.code === "LK-REVOKED") this.set("revoked");
    else if (error) return false;
    else {
      // A malformed response must not crash the thread, which other clients also use.
      const validMs = Number.isFinite(body.valid_ms) ? Number(body.valid_ms) : 0;
      this.#store(DEADLINE, sent.monotonic + validMs);
      this.#store(WALL_DEADLINE, sent.wall + validMs);
    }
    return true;
  }

  #load(cell: number): number {
    return Number(Atomics.load(this.#cells, cell));
  }

  #store(cell: number, value: number): void {
    Atomics.store(this.#cells, cell, BigInt(Math.floor(value)));
  }
}
