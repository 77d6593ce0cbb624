// Timeouts and cancellation.

import { after, keepAlive } from "./clock";

const subscribers = new WeakMap<AbortSignal, Set<() => void>>();

function notify(this: AbortSignal): void {
  subscribers.get(this)?.forEach((action) => action());
}

/**
 * Calls `action` when `signal` is aborted, and returns a function that unsubscribes. All calls
 * share one listener, because Node.js warns about a signal with more than 10.
 */
export function onAbort(signal: AbortSignal | undefined, action: () => void): () => void {
  if (signal?.aborted) action();
  if (!signal || signal.aborted) return () => {};
  const actions = subscribers.get(signal) ?? new Set();
  if (actions.size === 0) signal.addEventListener("abort", notify);
  subscribers.set(signal, actions.add(action));
  return () => {
    actions.delete(action);
    if (actions.size === 0) signal.removeEventListener("abort", notify);
  };
}

/** Waits for `promise`. Resolves to undefined after `ms`, and rejects if `signal` is aborted. */
export function race<T>(promise: Promise<T> | undefined, ms: number, signal?: AbortSignal) {
  const cleanups: (() => void)[] = [];
  return new Promise<T | undefined>((resolve, reject) => {
    cleanups.push(after(ms, () => resolve(undefined)));
    cleanups.push(onAbort(signal, () => reject(signal?.reason)));
    promise?.then(resolve, reject);
  }).finally(() => cleanups.forEach((cleanup) => cleanup()));
}

/** Waits up to `ms` for a background task, and keeps the process alive meanwhile. */
export function join<T>(task: Promise<T>, ms: number): Promise<T | undefined> {
  return keepAlive(race(task, ms));
}

export async function backOff(failures: number, maxMs: number, signal?: AbortSignal) {
  await race(undefined, Math.min(10 * 2 ** failures, maxMs) * (1 + Math.random()) / 2, signal);
}
