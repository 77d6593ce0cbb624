// Holds several locks at once. All Lockkeeper clients acquire them in the order of their UTF-8
// bytes, so sets cannot deadlock.

import { type Call, rejectDeadlock } from "./call";
import { now } from "./clock";
import { ConfigError, LostError, TimeoutError } from "./errors";
import { withStep } from "./locks";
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
  const limitMs = duration("waitMs", call.options.waitMs, 0);
  const waitUntil = now() + (limitMs ?? Infinity);
  let hasStarted = false;
  // The signal of each lease is the cancellation of the next call, so the last one covers all.
  const hold = async (held: Lease[], ends: (() => void)[], signal: AbortSignal): Promise<T> => {
    const name = names[held.length];
    if (name === undefined) {
      const leases = combine(held, signal);
      leases.throwIfLost();
      hasStarted = true;
      try {
        return await work(leases);
      } finally {
        // Otherwise, a lock could expire while the call waits for the release of another.
        ends.forEach((end) => end());
      }
    }
    const waitMs = limitMs && Math.max(1, Math.ceil(waitUntil - now()));
    const next = { ...call, name, signal, options: { ...call.options, waitMs } };
    return withStep(next, (lease, end) => hold([...held, lease], [end, ...ends], lease.signal));
  };
  for (;;) {
    try {
      return await hold([], [], call.signal);
    } catch (error) {
      // A lock can be lost while the call waits for a later one.
      if (hasStarted || !(error instanceof LostError) || call.signal.aborted) throw error;
      if (now() >= waitUntil) throw new TimeoutError(`timed out: ${error.message}`);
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
