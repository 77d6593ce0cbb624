// The context of one call, and the execution of its callbacks.

import { AsyncLocalStorage } from "node:async_hooks";
import type { Admission } from "./admission";
import type { Cleanup } from "./cleanup";
import { LockkeeperError, LostError } from "./errors";
import type { Hold } from "./hold";
import type { Renewer } from "./renewer";
import type { Settings } from "./settings";
import type { Transport } from "./transport";
import type { LockOptions } from "./types";
import { onAbort } from "./waits";

/** The parts of a client that its calls share. */
export interface Services {
  settings: Settings;
  transport: Transport;
  renewer: Renewer;
  cleanup: Cleanup;
  /** The calls that have not yet received their first grant or queue position. */
  admission: Admission;
  /** The waiters beyond the front of their queues that may wait at the server. */
  longPolls: Admission;
  /** The requests with which the other waiters keep their positions. */
  shortPolls: Admission;
}

export interface Call extends Services {
  name: string;
  options: LockOptions;
  /** Aborted when the caller cancels, or the client is closed. */
  signal: AbortSignal;
  cancel(reason: unknown): void;
  /** The calls from this call's callback that wait for its lock without a limit. */
  reentrantCalls: Call[];
}

export type Outcome<T> = { value: T } | { error: unknown };

const scopes = new AsyncLocalStorage<{ call: Call; isRunning: boolean }[]>();
const runningScopes = () => scopes.getStore()?.filter((scope) => scope.isRunning) ?? [];

/** Returns a client's calls whose callbacks have led to the current code. */
function enclosingCalls({ transport }: Services): Call[] {
  return runningScopes().map(({ call }) => call).filter((call) => call.transport === transport);
}

/**
 * Even a nested shared request can deadlock, behind a queued writer. A scope also reaches timers
 * and servers that its callback only started, so a call can opt out with `waitMs`.
 */
export function rejectDeadlock(call: Call): void {
  const { name, options: { permits, waitMs } } = call;
  const conflicts = (outer: Call) => outer.name === name && !(outer.options.permits && permits);
  const holders = enclosingCalls(call).filter(conflicts);
  if (waitMs === Infinity) holders.forEach((outer) => outer.reentrantCalls.push(call));
  if (waitMs === undefined && holders.length > 0) {
    throw new LockkeeperError("LK-USAGE", `${name} was requested inside a callback that holds it; `
      + "locks are not reentrant, so pass the lease to the inner code; if the callback does not "
      + "wait for this call, set waitMs to queue it, or make the call outside the callback");
  }
}

/** The current callback has returned promises, which would deadlock if they await these calls. */
export function failReentrantCalls(): void {
  for (const { name, cancel } of runningScopes().at(-1)?.call.reentrantCalls.splice(0) ?? []) {
    cancel(new LockkeeperError("LK-USAGE", `${name} was requested inside a callback that holds it `
      + "until the promises in its result have settled; assign the promise to a variable instead "
      + "of returning it"));
  }
}

/** Runs a callback to its end, and finishes the hold. Cancellation only signals the callback. */
export async function runCallback<T>(
  call: Call, hold: Hold, callback: () => T | PromiseLike<T>,
): Promise<Outcome<T>> {
  const scope = { call, isRunning: true };
  const unsubscribe = onAbort(call.signal, () => hold.signal(call.signal.reason));
  try {
    return { value: await scopes.run([...runningScopes(), scope], callback) };
  } catch (error) {
    return { error };
  } finally {
    scope.isRunning = false;
    unsubscribe();
    hold.finish();
  }
}

/** Returns a callback's value, or throws its error. The loss of the lock takes precedence. */
export function unwrap<T>({ loss }: Hold, outcome: Outcome<T>): T {
  if ("error" in outcome) {
    const cause = outcome.error;
    throw loss && cause !== loss ? new LostError(loss.message, { cause }) : cause;
  }
  if (loss) throw loss;
  return outcome.value;
}
