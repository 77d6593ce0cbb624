// The state of one granted lock.

import { after, elapsed, type Instant, now } from "./clock";
import { LostError, RevokedError } from "./errors";
import type { Reply } from "./transport";
import type { Lease } from "./types";

export class Hold {
  readonly token: number;
  loss: LostError | undefined;
  isRevoked = false;
  /** Whether `throwIfLost` has thrown. */
  isLossReported = false;
  /** When the request that last extended the lease was sent. */
  sent: Instant;
  readonly #controller = new AbortController();
  #validMs: number;
  #isFinished = false;
  #lastFailure = "no server responded";
  #tickedAt = now();
  #longestTickMs = 0;
  #cancelTick = () => {};

  constructor(readonly name: string, readonly handle: string, grant: Reply) {
    this.token = grant.body.token ?? 0;
    this.sent = grant.sent;
    this.#validMs = grant.body.valid_ms ?? 0;
    this.#tick();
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

  remainingMs(): number {
    if (this.#isFinished || this.loss) return 0;
    const remaining = this.#validMs - elapsed(this.sent);
    if (remaining > 0) return remaining;
    this.lose(this.#whyExpired());
    return 0;
  }

  /** Applies the reply to a renewal. Returns false if the renewal must be repeated. */
  renewed({ body, error, sent }: Reply): boolean {
    if (this.remainingMs() === 0) return true;
    if (!error) {
      [this.sent, this.#validMs, this.#longestTickMs] = [sent, body.valid_ms ?? 0, 0];
      this.#lastFailure = "no server responded";
    } else if (error.code === "LK-LOST") {
      this.lose(error.message);
    } else if (error.code === "LK-REVOKED") {
      this.isRevoked = true;
      this.signal(new RevokedError(`an operator has revoked lock ${this.name}`));
    } else {
      this.#lastFailure = error.message;
      return false;
    }
    return true;
  }

  /** Notifies the work that it should stop. The lock stays held. */
  signal(reason: unknown): void {
    this.#controller.abort(reason);
  }

  lose(why: string): void {
    this.loss ??= new LostError(`lock ${this.name} was lost: ${why}`);
    this.signal(this.loss);
  }

  /** Ends the renewals. Sets `loss` unless the lock was held until now. */
  finish(): void {
    this.remainingMs();
    this.#isFinished = true;
    this.#cancelTick();
  }

  /** Fires at the deadline, and often enough before it to notice a blocked event loop. */
  #tick(): void {
    const remaining = this.remainingMs();
    if (remaining === 0) return;
    this.#longestTickMs = Math.max(this.#longestTickMs, now() - this.#tickedAt);
    this.#tickedAt = now();
    this.#cancelTick = after(Math.min(remaining, this.#validMs / 10, 1_000), () => this.#tick());
  }

  #whyExpired(): string {
    if (this.isRevoked) return "it was revoked, and its deadline has passed";
    if (now() - this.sent.monotonic < 0.9 * this.#validMs) {
      return "the system was suspended, or its clock jumped forward";
    }
    const stallMs = Math.round(Math.max(this.#longestTickMs, now() - this.#tickedAt));
    if (stallMs < this.#validMs / 3) return `it was not renewed in time: ${this.#lastFailure}`;
    return `the event loop was blocked, or the process was paused, for about ${stallMs} ms; `
      + "replace synchronous calls such as execSync, or increase ttlMs";
  }
}
