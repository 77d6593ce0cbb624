// Timeouts and cancellation.

import { after, keepAlive } from "./clock";

const JOIN_STEP_MS = 250;
/** The last subscriber removes its entry. A `WeakMap` would slow down garbage collection. */
const subscribers = new Map<AbortSignal, Set<() => void>>();

function notify(this: AbortSignal): void {
  subscribers.get(this)?.forEach((action) => action());
}

/**
 * Calls `action` when `signal` is aborted, and returns a function that unsubscribes. All calls
 * share one listener, because Node.js warns about a signal with more than 10.
 */
export function onAbort(signal: AbortSignal | undefined, action: () => void): () => void {
  // A lease's signal can change between two reads.
  const isAborted = signal?.aborted;
  if (isAborted) action();
  if (!signal || isAborted) return () => {};
  const actions = subscribers.get(signal) ?? new Set();
  if (actions.size === 0) signal.addEventListener("abort", notify);
  subscribers.set(signal, actions.add(action));
  return () => {
    if (!actions.delete(action) || actions.size > 0) return;
    subscribers.delete(signal);
    signal.removeEventListener("abort", notify);
  };
}

/** Waits for `promise`. Resolves to undefined after `ms`, and rejects if `signal` is aborted. */
export function race<T>(promise: Promise<T> | undefined, ms: number, signal?: AbortSignal) {
  return new Promise<T | undefined>((resolve, reject) => {
    let unsubscribe = () => {};
    const settle = <V>(outcome: (value: V) => void) => (value: V) => {
      cancel?.();
      unsubscribe();
      outcome(value);
    };
    const cancel = ms === Infinity ? undefined : after(ms, () => settle(resolve)(undefined));
    unsubscribe = onAbort(signal, () => settle(reject)(signal?.reason));
    promise?.then(settle(resolve), settle(reject));
  });
}

/** Waits up to `ms` for a background task, and keeps the process alive meanwhile. */
export function join<T>(task: Promise<T>, ms: number): Promise<T | undefined> {
  let cancel = () => {};
  // The task makes no progress while the event loop is blocked, so a block counts as one step.
  const timeout = new Promise<undefined>((resolve) => {
    const step = (leftMs: number) => {
      if (leftMs <= 0) resolve(undefined);
      else cancel = after(Math.min(leftMs, JOIN_STEP_MS), () => step(leftMs - JOIN_STEP_MS));
    };
    step(ms);
  });
  return keepAlive(Promise.race([task, timeout]).finally(() => cancel()));
}

export async function backOff(failures: number, maxMs: number, signal?: AbortSignal) {
  await race(undefined, Math.min(10 * 2 ** failures, maxMs) * (1 + Math.random()) / 2, signal);
}
