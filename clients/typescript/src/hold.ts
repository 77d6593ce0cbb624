// The state of one granted lock.

import { after } from "./clock";
import { LostError, RevokedError } from "./errors";
import type { LeaseState } from "./lease-state";
import type { Lease } from "./types";

/** Timers stop during system suspension, so one timer for the deadline could be late. */
const CHECK_INTERVAL_MS = 1_000;
const CLOCK_DRIFT_MS = 100;

export class Hold {
  readonly handle: string;
  loss: LostError | undefined;
  isRevoked = false;
  /** Whether `throwIfLost` has thrown. */
  isLossReported = false;
  readonly #controller = new AbortController();
  #isFinished = false;
  #cancelTimer = () => {};
  #markStopped = () => {};
  /** Resolves when the lock is no longer renewed, after a loss or at the start of its release. */
  readonly stopped = new Promise<void>((resolve) => (this.#markStopped = resolve));

  constructor(
    readonly name: string, readonly token: number, readonly state: LeaseState,
    private readonly onStop: () => void,
  ) {
    this.handle = state.handle;
    state.set("claimed");
    // Synchronous work receives no events, so reading the signal also checks the lease.
    const { signal } = this.#controller;
    for (const key of ["aborted", "reason", "throwIfAborted"]) {
      const get = (): unknown => {
        this.remainingMs();
        return Reflect.get(Object.getPrototypeOf(signal), key, signal);
      };
      Object.defineProperty(signal, key, { get, configurable: true });
    }
  }

  /** Returns the application's view, which does not expose the handle. */
  lease(): Lease {
    return {
      name: this.name,
      token: this.token,
      signal: this.#controller.signal,
      remainingMs: () => this.remainingMs(),
      throwIfLost: () => {
        if (this.remainingMs() > 0) return;
        this.isLossReported = true;
        throw this.loss ?? new LostError(`lock ${this.name} has been released`);
      },
    };
  }

  /** Also signals a loss or a revocation. */
  remainingMs(): number {
    if (this.#isFinished || this.loss) return 0;
    if (!this.isRevoked && this.state.is("revoked")) {
      this.isRevoked = true;
      this.signal(new RevokedError(`an operator has revoked lock ${this.name}`));
    }
    const remaining = this.state.remainingMs();
    if (this.state.is("lost")) this.lose(this.state.failure());
    else if (remaining <= 0) this.lose(this.#whyExpired());
    return this.loss ? 0 : remaining;
  }

  /** Notifies the work that it should stop. The lock stays held. */
  signal(reason: unknown): void {
    this.#controller.abort(reason);
  }

  lose(why: string): void {
    this.loss ??= new LostError(`lock ${this.name} was lost: ${why}`);
    this.stopRenewals();
    this.signal(this.loss);
  }

  /**
   * Marks the end of the work, and must precede every request that releases the lock. Sets `loss`
   * unless the lock was held until now. The signal stops tasks that outlive the work.
   */
  finish(): void {
    this.remainingMs();
    if (this.#isFinished) return;
    this.#isFinished = true;
    // Applications commonly ignore errors with this name, and a normal end is not a failure.
    this.signal(new DOMException(`lock ${this.name} has been released`, "AbortError"));
  }

  stopRenewals(): void {
    this.#cancelTimer();
    this.onStop();
    this.#markStopped();
  }

  /** Aborts the signal at the deadline, whether or not the renewal thread is alive. */
  watchDeadline(): void {
    const delayMs = Math.min(this.remainingMs(), CHECK_INTERVAL_MS);
    if (delayMs > 0) this.#cancelTimer = after(delayMs, () => this.watchDeadline());
  }

  #whyExpired(): string {
    if (this.isRevoked) return "it was revoked, and its deadline has passed";
    if (this.state.monotonicMs() > CLOCK_DRIFT_MS) {
      return "the system was suspended, or its clock jumped forward";
    }
    const why = this.state.failure() || "no server responded, or the process was paused";
    return `it was not renewed in time: ${why}`;
  }
}
