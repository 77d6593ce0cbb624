// Holds several locks at once. All Lockkeeper clients wait for them in the order of their UTF-8
// bytes, so sets cannot deadlock.

import { type Call, rejectDeadlock } from "./call";
import { now } from "./clock";
import { ConfigError, LostError, TimeoutError } from "./errors";
import type { Hold } from "./hold";
import { releaser, runStep, withHold } from "./locks";
import { duration } from "./settings";
import type { Lease, Leases, Work } from "./types";

const NAMES_MAX = 1_000;

export function sortedNames(names: readonly string[]): string[] {
  if (!Array.isArray(names) || names.length === 0 || names.length > NAMES_MAX) {
    throw new ConfigError(`a set of locks must be an array of 1 to ${NAMES_MAX} names`);
  }
  const bytes = (name: string) => Buffer.from(String(name));
  return [...new Set<string>(names)].sort((a, b) => Buffer.compare(bytes(a), bytes(b)));
}

export async function withLocks<T>(call: Call, names: string[], work: Work<Leases, T>): Promise<T> {
  names.forEach((name) => rejectDeadlock({ ...call, name }));
  const waitUntil = now() + (duration("waitMs", call.options.waitMs, 0) ?? Infinity);
  const set = new LockSet(call, names, work, waitUntil);

  for (;;) {
    try {
      return await set.waitForNext({ leases: [], ends: [], signal: call.signal }, names.length);
    } catch (error) {
      // A lock can be lost while the call waits for a later one.
      if (set.hasStarted || !(error instanceof LostError) || call.signal.aborted) throw error;
      if (now() >= waitUntil) throw new TimeoutError(`timed out: ${error.message}`);
    }
  }
}

/** The locks with the first names. */
interface Held {
  leases: Lease[];
  /** The functions that start their releases. */
  ends: (() => void)[];
  /** The signal of each lease is the cancellation of the next call, so the last one covers all. */
  signal: AbortSignal;
}

/** One call of `lockAll`. In its methods, `count` is the number of locks to try at once. */
class LockSet<T> {
  hasStarted = false;

  constructor(
    private readonly call: Call,
    private readonly names: string[],
    private readonly work: Work<Leases, T>,
    private readonly waitUntil: number,
  ) {}

  waitForNext(held: Held, count: number): Promise<T> {
    const { options } = this.call;
    const waitMs = options.waitMs && Math.max(1, Math.ceil(this.waitUntil - now()));

    const next = this.#request(held, 0, { ...options, waitMs });
    return withHold(next, (hold) => this.#under(held, [hold], count));
  }

  #request({ leases, signal }: Held, ahead: number, options = this.call.options): Call {
    return { ...this.call, name: this.names[leases.length + ahead]!, signal, options };
  }

  /** Continues under the `granted` locks too, and then releases them. */
  async #under(held: Held, granted: Hold[], count: number): Promise<T> {
    const hold = granted[0];
    if (!hold) return await this.#advance(held, count);

    return await runStep(this.#request(held, 0), hold, async (lease, end) => {
      const all = { leases: [...held.leases, lease], ends: [end, ...held.ends] };
      // Without this, a large set would overflow the stack.
      if (granted.length > 1) await Promise.resolve();
      return await this.#under({ ...all, signal: lease.signal }, granted.slice(1), count);
    });
  }

  async #advance(held: Held, count: number): Promise<T> {
    const batch = Math.min(count, this.names.length - held.leases.length);
    if (batch === 0) return await this.#run(held);
    // Two callers that do not wait could each make the other fail.
    if (batch === 1 || this.call.options.waitMs === 0) return await this.waitForNext(held, 2);

    // Small batches after a busy lock keep the number of requests linear.
    const granted = await this.#tryNext(held, batch);
    return await this.#under(held, granted, granted.length === batch ? 2 * batch : 1);
  }

  /**
   * Tries several locks at once. Keeps those before the first failure, and releases the others.
   * Errors are ignored, because the call then requests that lock again.
   */
  async #tryNext(held: Held, count: number): Promise<Hold[]> {
    const options = { ...this.call.options, waitMs: 0, onWait: undefined };
    const holds = await Promise.all(Array.from({ length: count }, (_, ahead) => (
      withHold(this.#request(held, ahead, options), (hold) => Promise.resolve(hold))
        .catch(() => undefined))));

    const failed = holds.includes(undefined) ? holds.indexOf(undefined) : count;
    for (const hold of holds.splice(failed)) if (hold) void releaser(this.call, hold)();
    return holds.filter((hold) => hold !== undefined);
  }

  async #run({ leases: all, ends, signal }: Held): Promise<T> {
    try {
      const leases = combine(all, signal);
      leases.throwIfLost();
      signal.throwIfAborted();
      this.hasStarted = true;
      return await this.work(leases);
    } finally {
      // Otherwise, a lock could expire while the call waits for the release of another.
      ends.forEach((end) => end());
    }
  }
}

function combine(held: Lease[], signal: AbortSignal): Leases {
  return {
    tokens: new Map(held.map(({ name, token }) => [name, token])),
    signal,
    remainingMs: () => Math.min(...held.map((lease) => lease.remainingMs())),
    throwIfLost: () => held.forEach((lease) => lease.throwIfLost()),
  };
}
