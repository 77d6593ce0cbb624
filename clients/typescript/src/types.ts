/// <reference lib="esnext.disposable" preserve="true" />
// The public interfaces.

export interface ClientOptions {
  /** How long a lock stays held without a renewal. Default: 10,000. Minimum: 1,000. */
  ttlMs?: number | undefined;
  /**
   * How long a call waits for an available server. By default, the first connection and a release
   * wait for 10 s, and an acquisition for its `waitMs`, but at least 5 s.
   */
  connectTimeoutMs?: number | undefined;
  /** An access token, which replaces the one in the URL. */
  accessToken?: string | undefined;
  /** A file that contains the access token. */
  accessTokenFile?: string | undefined;
  /** A PEM file, or a directory with `ca.crt` and optionally `tls.crt` and `tls.key`. */
  tls?: string | undefined;
  /** Receives warnings about outages and schedules. Default: `console.warn`. */
  onWarning?: ((message: string) => void) | undefined;
}

export interface CallOptions {
  /** Cancels the wait. Once a callback has started, it only aborts the lease's signal. */
  signal?: AbortSignal | undefined;
  /** The longest wait in the queue. With 0, the call does not queue. Default: no limit. */
  waitMs?: number | undefined;
  /** Called when the call joins the queue, and when its queue position changes. */
  onWait?: ((position: number) => void) | undefined;
  /** A description of the work for operators, of at most 256 bytes. */
  purpose?: string | undefined;
}

export interface LockOptions extends CallOptions {
  /** Default: `exclusive`. */
  mode?: "exclusive" | "shared" | undefined;
  /** Makes the lock a semaphore. The number `n` means `{ take: 1, of: n }`. */
  permits?: number | { take: number; of: number } | undefined;
}

/** The options of `tryAcquire` and `keepRunning`, which have no wait limit to set. */
export type Untimed = Omit<LockOptions, "waitMs">;

/** The options of `leader`, `observe` and `ping`. */
export type Cancellable = Pick<LockOptions, "signal">;

export interface OnceOptions<T> extends CallOptions {
  /** JSON of at most 56 KiB. A later call with a different input fails with `LK-OTHER-INPUT`. */
  input?: unknown;
  /** Runs the job once for each time of a crontab schedule. Your own scheduler makes the calls. */
  schedule?: {
    cron: string;
    timeZone: string;
    startDelayMs?: number | undefined;
    /** Declares that a completed run repairs all earlier failed and missed times. */
    selfRepairing?: boolean | undefined;
  } | undefined;
  /** Runs the job once per interval. */
  everyMs?: number | undefined;
  /**
   * How long the cluster keeps a one-time key and its result, or `Infinity`. By default, the key
   * never expires. For a recurring job, this limits only the result.
   */
  keepMs?: number | undefined;
  /** Runs the job even if an earlier attempt was interrupted. */
  again?: boolean | undefined;
  /** Finds out, under the job's lock, whether an interrupted attempt did the work. */
  onInterrupted?: Work<JobLease, Resolution<T>> | undefined;
}

/** `completed` stores the result of an earlier attempt. `undone` runs the job again. */
export type Resolution<T> = { outcome: "completed"; result: T } | { outcome: "undone" };

export type Work<L, T> = (lease: L) => T | PromiseLike<T>;

/** A lock that has been granted. */
export interface Lease {
  readonly name: string;
  /** The fencing token. */
  readonly token: number;
  /** Aborted when the work should stop, and before every release. `reason` is the cause. */
  readonly signal: AbortSignal;
  /** Returns how long the lock stays held without another renewal, or 0 if it is not held. */
  remainingMs(): number;
  /** Throws `LostError` unless the lock is held. Unlike `signal`, it works in synchronous code. */
  throwIfLost(): void;
}

/** Several locks that have been granted. The signal is aborted if any of them is lost. */
export interface Leases extends Omit<Lease, "name" | "token"> {
  /** The fencing token of each lock. */
  readonly tokens: ReadonlyMap<string, number>;
}

/** The holder of a lock. It may have lost the lock since, so only its token is safe to rely on. */
export interface Holder {
  /** The fencing token. */
  token: number;
  /** The holder's `purpose` option, such as its address. */
  purpose: string;
  host: string;
  pid: number;
  user: string;
  program: string;
}

/** A lock that the caller must release, with `release` or `await using`. */
export interface HeldLock extends Lease, AsyncDisposable {
  /** Rejects with `LostError` if the lock was lost. Further calls have the same result. */
  release(): Promise<void>;
}

/** The lock of a run-once job. */
export interface JobLease extends Lease {
  /** The fencing tokens of earlier attempts whose outcome is unknown. */
  readonly interrupted: readonly number[];
  /** The scheduled time that the run belongs to. */
  readonly scheduledAt: Date | undefined;
}

export interface Attempt extends JobLease {
  /** `throw attempt.noEffect(error)` fails the call, and lets the next caller run the job. */
  noEffect<E>(error: E): E;
}

/** The type of a result after it has been stored as JSON. */
export type Stored<T> = unknown extends T ? T : T extends void ? null : Decoded<T>;

/** Like `Stored`, for a property, which stays absent if it is `undefined`. */
export type Decoded<T> = unknown extends T ? T
  : T extends string | number | boolean | null | undefined ? T
  : T extends { toJSON(): infer J } ? J
  : T extends bigint | symbol | Method | ReadonlyMap<unknown, unknown> | ReadonlySet<unknown>
    ? never
  : T extends readonly unknown[] ? { [K in keyof T]: Stored<T[K]> }
  : { [K in keyof T as unknown extends T[K] ? K : T[K] extends Method ? never : K]: Decoded<T[K]> };

/** Any function. A stored result has none. */
export type Method = (...parameters: never[]) => unknown;
