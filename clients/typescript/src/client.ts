// The public entry points, and the lifetime of calls.

import { Admission } from "./admission";
import { type Call, rejectDeadlock, type Services } from "./call";
import { Cleanup } from "./cleanup";
import { keepAlive } from "./clock";
import { BusyError, ClosedError, ConfigError, LockkeeperError } from "./errors";
import type { Hold } from "./hold";
import { sortedNames, withLocks } from "./lock-set";
import { acquire, keepRunning, withLock } from "./locks";
import { leader, ping } from "./observe";
import { once } from "./once";
import { Renewer } from "./renewer";
import { checkOptions, makeSettings } from "./settings";
import { Transport } from "./transport";
import type {
  Attempt, Cancellable, ClientOptions, HeldLock, Holder, Lease, Leases, LockOptions, OnceOptions,
  Stored, Untimed, Work,
} from "./types";
import { join, onAbort } from "./waits";
import { toCompletion } from "./work";

const CLOSE_WAIT_MS = 3_000;
/** In an unlimited burst, requests would time out together, and their repetitions add load. */
const STARTING_MAX = 512;
/** Thousands of long polls would overload a server, and thus delay renewals. */
const LONG_POLLS_MAX = 256;
/** A burst of short polls must not delay a release. */
const SHORT_POLLS_MAX = 128;
const COMMON_OPTIONS = ["signal", "onWait", "purpose"];
const UNTIMED_OPTIONS = [...COMMON_OPTIONS, "mode", "permits"];
const LOCK_OPTIONS = [...UNTIMED_OPTIONS, "waitMs"];
const ONCE_OPTIONS = [
  ...COMMON_OPTIONS, "waitMs", "input", "schedule", "everyMs", "keepMs", "again", "onInterrupted",
];

/** Creates a client, which connects on first use. The default URL is `LOCKKEEPER_URL`. */
export function connect(options?: ClientOptions): Client;
export function connect(url: string | undefined, options?: ClientOptions): Client;
export function connect(first?: string | ClientOptions, options: ClientOptions = {}): Client {
  if (typeof first === "object") return connect(undefined, first);
  return new Client(first, options);
}

export class Client implements AsyncDisposable {
  readonly #services: Services;
  readonly #closed = new AbortController();
  readonly #calls = new Set<Promise<unknown>>();
  readonly #unreleased = new Set<Hold>();

  /** The same as `connect`. */
  constructor(url?: string, options: ClientOptions = {}) {
    const settings = makeSettings(url ?? process.env.LOCKKEEPER_URL, options);
    const transport = new Transport(settings);
    const renewer = new Renewer(transport, settings);
    const cleanup = new Cleanup(transport);
    this.#services = {
      settings, transport, renewer, cleanup, admission: new Admission(STARTING_MAX),
      longPolls: new Admission(LONG_POLLS_MAX), shortPolls: new Admission(SHORT_POLLS_MAX),
    };
  }

  /** Runs `work` under a lock. Rejects with `LostError` if the lock was lost before it ended. */
  lock<T>(name: string, work: Work<Lease, T>): Promise<T>;
  lock<T>(name: string, options: LockOptions, work: Work<Lease, T>): Promise<T>;
  async lock<T>(name: string, ...rest: unknown[]): Promise<T> {
    const [options, work] = split<LockOptions, Work<Lease, T>>(rest, LOCK_OPTIONS);
    return await this.#run(name, options, (call) => withLock(call, work));
  }

  /**
   * Like `lock`, for up to 1,000 locks. `waitMs` covers the whole set. While the call waits for one
   * lock, it holds those with earlier names. Later locks that are free may be held briefly.
   */
  lockAll<T>(names: readonly string[], work: Work<Leases, T>): Promise<T>;
  lockAll<T>(names: readonly string[], options: LockOptions, work: Work<Leases, T>): Promise<T>;
  async lockAll<T>(names: readonly string[], ...rest: unknown[]): Promise<T> {
    const [options, work] = split<LockOptions, Work<Leases, T>>(rest, LOCK_OPTIONS);
    const sorted = sortedNames(names);
    sorted.forEach(checkName);
    return await this.#run(sorted[0]!, options, (call) => withLocks(call, sorted, work));
  }

  /** Waits for a lock, which the caller must release. `options.signal` covers only the wait. */
  async acquire(name: string, options: LockOptions = {}): Promise<HeldLock> {
    checkOptions(options, LOCK_OPTIONS);
    return await this.#run(name, options, (call) => acquire(call, this.#unreleased));
  }

  /** Like `acquire`, but resolves to undefined if the lock is busy. */
  async tryAcquire(name: string, options: Untimed = {}): Promise<HeldLock | undefined> {
    checkOptions(options, UNTIMED_OPTIONS);
    return await this.acquire(name, { ...options, waitMs: 0 }).catch((error: unknown) => {
      if (error instanceof BusyError) return undefined;
      throw error;
    });
  }

  /**
   * Leader election: runs `work` whenever this client holds the lock, and queues again after a loss
   * or a revocation. Ends when the work ends under the lock, on cancellation, or on `close`.
   */
  keepRunning<T>(name: string, work: Work<Lease, T>): Promise<T>;
  keepRunning<T>(name: string, options: Untimed, work: Work<Lease, T>): Promise<T>;
  async keepRunning<T>(name: string, ...rest: unknown[]): Promise<T> {
    const [options, work] = split<Untimed, Work<Lease, T>>(rest, UNTIMED_OPTIONS);
    return await this.#run(name, options, (call) => keepRunning(call, work));
  }

  /** Resolves to the oldest holder of a lock, or to undefined if the lock is free. */
  async leader(name: string, options: Cancellable = {}): Promise<Holder | undefined> {
    checkOptions(options, ["signal"]);
    return await this.#run(name, { ...options, waitMs: 0 }, leader);
  }

  /**
   * Yields the result of `leader`, and then each change of it. It can skip a leader whose term is
   * brief. It continues through outages, and rejects on cancellation or on `close`.
   */
  async *observe(name: string, options: Cancellable = {}): AsyncGenerator<Holder | undefined> {
    checkOptions(options, ["signal"]);
    const unqueued = { ...options, waitMs: 0 };
    for (let known: number | undefined; ;) {
      const holder = await this.#run(name, unqueued, (call) => leader(call, known, true));
      known = holder?.token ?? 0;
      yield holder;
    }
  }

  /** A health check, which resolves if a quorum accepts new work from this client. */
  async ping(options: Cancellable = {}): Promise<void> {
    checkOptions(options, ["signal"]);
    await this.#run("", options, ping);
  }

  /**
   * Runs `work` at most once per key. All callers, including the first, get the stored JSON. Work
   * that returns after its signal was aborted interrupts the job, and causes `InterruptedError`.
   * If an operator has paused the job, a call that would start a run causes `PausedError`.
   */
  once<T>(key: string, work: Work<Attempt, T>): Promise<Stored<T>>;
  once<T>(key: string, options: OnceOptions<NoInfer<T>>, work: Work<Attempt, T>):
    Promise<Stored<T>>;
  async once<T>(key: string, ...rest: unknown[]): Promise<unknown> {
    const [options, work] = split<OnceOptions<T>, Work<Attempt, T>>(rest, ONCE_OPTIONS);
    return await this.#run(key, options, (call) => once(call, options, work));
  }

  /**
   * Fails waiting calls, aborts the signals of all leases, and waits up to one TTL for their
   * release. A lock from `acquire` that is still unreleased is then lost, and expires. A callback
   * keeps its lock until it ends, so a callback that calls `close` should not await the result.
   */
  async close(): Promise<void> {
    const { cleanup, renewer, settings, transport } = this.#services;
    this.#closed.abort(new ClosedError());
    const holds = [...this.#unreleased];
    holds.forEach((hold) => hold.signal(this.#closed.signal.reason));
    // The async context cannot show whether a callback awaits this call: a signal handler that was
    // registered in a callback has the same context.
    const stopped = holds.map((hold) => hold.stopped);
    await join(Promise.allSettled([...this.#calls, ...stopped]), settings.ttlMs);
    this.#abandonUnreleased();
    await join(cleanup.drained(), CLOSE_WAIT_MS);
    transport.failover.connections.retire();
    await join(renewer.close(), CLOSE_WAIT_MS);
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /** Work may still be running under these locks, so they must expire instead of passing on. */
  #abandonUnreleased(): void {
    const holds = [...this.#unreleased].filter((hold) => hold.remainingMs() > 0);
    holds.forEach((hold) => hold.lose("the client was closed before its release"));
    if (!holds[0]) return;
    this.#services.settings.warn(`the client was closed with ${holds.length} unreleased lock(s), `
      + `such as ${holds[0].name}, which stay held until they expire; release every lock from `
      + "acquire before close(), with `await using` or release()");
  }

  async #run<T>(name: string, options: LockOptions, start: (call: Call) => Promise<T>): Promise<T> {
    checkName(name);
    const controller = new AbortController();
    const call: Call = {
      ...this.#services, name, options: { ...options }, signal: controller.signal,
      cancel: (reason) => controller.abort(reason), reentrantCalls: [],
    };
    rejectDeadlock(call);
    const subscriptions = [options.signal, this.#closed.signal]
      .map((signal) => onAbort(signal, () => call.cancel(signal?.reason)));
    // This keeps one listener on the signal for all steps of the call.
    subscriptions.push(onAbort(call.signal, () => {}));
    const drop = call.renewer.retain();
    const task = keepAlive((async () => await start(call))());
    this.#calls.add(task);
    try {
      return await task;
    } finally {
      drop();
      this.#calls.delete(task);
      subscriptions.forEach((unsubscribe) => unsubscribe());
    }
  }
}

function checkName(name: string): void {
  if (typeof name !== "string" || !name.isWellFormed()) {
    throw new LockkeeperError("LK-BAD-REQUEST", "a name must be a string of valid Unicode");
  }
}

function split<O extends object, W>(rest: unknown[], known: string[]): [O, W] {
  const [options = {}, work] = rest.length > 1 ? rest : [{}, rest[0]];
  if (typeof work !== "function") throw new ConfigError("the last argument must be a function");
  checkOptions(options as O, known);
  return [options as O, toCompletion(work as Work<unknown, unknown>) as W];
}
