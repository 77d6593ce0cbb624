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
  admission: Admission;
}

export interface Call extends Services {
  name: string;
  options: LockOptions;
  /** Aborted when the caller cancels, or the client is closed. */
  signal: AbortSignal;
}

export type Outcome<T> = { value: T } | { error: unknown };

const scopes = new AsyncLocalStorage<{ call: Call; isRunning: boolean }[]>();
const runningScopes = () => scopes.getStore()?.filter((scope) => scope.isRunning) ?? [];
const isExclusive = ({ options }: Call) => options.mode !== "shared" && !options.permits;

/** Returns a client's calls whose callbacks have led to the current code. */
export function enclosingCalls({ transport }: Services): Call[] {
  return runningScopes().map(({ call }) => call).filter((call) => call.transport === transport);
}

export function rejectDeadlock(call: Call): void {
  const outer = enclosingCalls(call).find(({ name }) => name === call.name);
  if (outer && call.options.waitMs !== 0 && (isExclusive(outer) || isExclusive(call))) {
    throw new LockkeeperError("LK-USAGE", `${call.name} was requested inside a callback that `
      + "holds it; locks are not reentrant, so pass the lease to the inner code");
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
