// Locks, semaphores and leader election.

import { Acquisition } from "./acquisition";
import { type Call, type Outcome, runCallback, unwrap } from "./call";
import { LockkeeperError, UnavailableError, UnknownOutcomeError } from "./errors";
import type { Hold } from "./hold";
import { CONNECT_TIMEOUT_MS } from "./settings";
import type { HeldLock, Lease, Work } from "./types";
import { backOff, join } from "./waits";

const REJOIN_DELAY_MAX_MS = 1_000;
/** The rejections after which a candidate tries again. */
const TEMPORARY = ["LK-REVOKED", "LK-MODE-CONFLICT", "LK-SILENT", "LK-PLACE-LOST", "LK-FULL"];

/** Like `Work`. Its second argument starts the release before the callback has returned. */
type Step<T> = (lease: Lease, end: () => void) => T | PromiseLike<T>;

export function withLock<T>(call: Call, work: Work<Lease, T>): Promise<T> {
  return withHold(call, (hold) => runStep(call, hold, (lease) => work(lease)));
}

/** Runs `work` under a hold that `withHold` has granted, and releases it. */
export async function runStep<T>(call: Call, hold: Hold, work: Step<T>): Promise<T> {
  return unwrap(hold, await runAndRelease(call, hold, work));
}

export async function keepRunning<T>(call: Call, work: Work<Lease, T>): Promise<T> {
  const { name, signal, settings } = call;
  for (let rejoins = 0; ; rejoins++) {
    const term = await runTerm(call, (lease) => work(lease)).catch((error: unknown) => {
      if (signal.aborted || !(error instanceof LockkeeperError)) throw error;
      if (!TEMPORARY.includes(error.code) && !(error instanceof UnavailableError)) throw error;
      settings.warn(`cannot acquire ${name}; retrying: ${error.message}`, error.code);
    });
    if (term?.hold.loss || term?.hold.isRevoked) {
      settings.warn(term.hold.loss?.message ?? `an operator has revoked lock ${name}`);
    } else if (term) {
      // A stopped leader ends like a stopped waiter. Node.js wraps the reason in an `AbortError`.
      const { hold, outcome } = term;
      if ("value" in outcome || (outcome.error as Error | undefined)?.cause === signal.reason) {
        signal.throwIfAborted();
      }
      return unwrap(hold, outcome);
    }
    await backOff(rejoins, REJOIN_DELAY_MAX_MS, signal);
  }
}

/** Acquires a lock that the caller must release. It is in `unreleased` while it is renewed. */
export function acquire(call: Call, unreleased: Set<Hold>): Promise<HeldLock> {
  return withHold(call, async (hold) => {
    unreleased.add(hold);
    void hold.stopped.then(() => unreleased.delete(hold));
    const releaseOnce = releaser(call, hold);
    return {
      ...hold.lease(),
      release: async () => {
        const isConfirmed = await releaseOnce();
        hold.isLossReported = true;
        if (hold.loss) throw hold.loss;
        if (isConfirmed) return;
        throw new UnknownOutcomeError(unconfirmed(hold));
      },
      [Symbol.asyncDispose]: async () => {
        await releaseOnce();
        // A second error would hide the first one in a `SuppressedError`.
        if (hold.loss && !hold.isLossReported) throw hold.loss;
      },
    };
  });
}

export function withHold<T>(call: Call, use: (hold: Hold) => Promise<T>): Promise<T> {
  const { mode, permits: share } = call.options;
  const permits = typeof share === "number" ? { take: 1, of: share } : share;
  return new Acquisition(call, "acquire", { mode, permits }).run((_, hold) => use(hold()));
}

function runTerm<T>(call: Call, work: Step<T>) {
  return withHold(call, async (hold) => ({ hold, outcome: await runAndRelease(call, hold, work) }));
}

async function runAndRelease<T>(call: Call, hold: Hold, work: Step<T>): Promise<Outcome<T>> {
  const releaseOnce = releaser(call, hold);
  const end = () => void releaseOnce();
  const outcome = await runCallback(call, hold, () => work(hold.lease(), end));
  // The work ended under the lock, so an unconfirmed release does not fail the call.
  await releaseOnce();
  return outcome;
}

export function releaser(call: Call, hold: Hold): () => Promise<boolean> {
  let released: Promise<boolean> | undefined;
  return () => {
    // An abort listener can call `release` again, so it must run before `released` is read.
    hold.finish();
    return released ??= release(call, hold);
  };
}

function unconfirmed({ name }: Hold): string {
  return `no server confirmed the release of ${name}; the lock may stay held until it expires`;
}

/** Returns whether a server released the finished hold. Sets `hold.loss` if it was not held. */
async function release({ cleanup, settings }: Call, hold: Hold): Promise<boolean> {
  hold.stopRenewals();
  const task = cleanup.release(hold.handle);
  if (hold.loss) return false;
  const reply = await join(task, settings.connectTimeoutMs ?? CONNECT_TIMEOUT_MS);
  if (!reply || reply.error) {
    settings.warn(unconfirmed(hold), "release");
    return false;
  }
  // Another callback can delay the release past the deadline, although the work ended in time.
  const mustBeHeld = !reply.isRepeat && hold.state.remainingMs() > 0;
  if (mustBeHeld && !reply.body.was_held) hold.lose("it was no longer held at its release");
  return true;
}
