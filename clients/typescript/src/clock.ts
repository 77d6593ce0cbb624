// Real clocks and timers. Servers count real time, so a test's fake timers must not affect these.

import timers from "node:timers";
import { runInNewContext } from "node:vm";

const { setTimeout, clearTimeout, setImmediate } = timers;
const DELAY_MAX_MS = 2 ** 31 - 1;
const uptime = process.uptime.bind(process);

/** A monotonic clock with one origin for all threads. Fake timers would replace `hrtime`. */
export const now = () => uptime() * 1_000;
// The global `Date` may have been replaced before this module was loaded.
export const wallNow = runInNewContext("Date.now") as () => number;

/** The monotonic clock stops during system suspension, and the wall clock can step back. */
export interface Instant {
  monotonic: number;
  wall: number;
}

export function instant(): Instant {
  return { monotonic: now(), wall: wallNow() };
}

/** Starts a timer that does not keep the process alive. Returns a function that cancels it. */
export function after(ms: number, action: () => void): () => void {
  let isCancelled = false;
  // After a blocked event loop, responses that have arrived must be read before a timeout fires.
  const fire = () => setImmediate(() => isCancelled || action());
  const timer = setTimeout(fire, Math.min(Math.max(1, Math.ceil(ms)), DELAY_MAX_MS)).unref();
  return () => {
    isCancelled = true;
    clearTimeout(timer);
  };
}

/** Keeps the process alive until `promise` settles. */
export function keepAlive<T>(promise: Promise<T>): Promise<T> {
  const timer: NodeJS.Timeout = setTimeout(() => timer.refresh(), DELAY_MAX_MS);
  return promise.finally(() => clearTimeout(timer));
}
