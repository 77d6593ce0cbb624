// The acquisition loop of locks, elections and jobs.

import type { Call } from "./call";
import { now, wallNow } from "./clock";
import { TimeoutError, UnavailableError } from "./errors";
import type { Hold } from "./hold";
import type { LeaseState } from "./lease-state";
import type { Body, Route } from "./responses";
import { CONNECT_TIMEOUT_MS, duration } from "./settings";
import { isOutage, type Reply, type Request } from "./transport";
import { backOff, join, race } from "./waits";

/** Programs often exit right after a failed call, so the call waits this long for its release. */
const RELEASE_WAIT_MS = 250;
/** How long that release keeps the process alive, which is enough for a failover. */
const RELEASE_LINGER_MS = 5_000;
/** How long a request tolerates an outage, however short the wait limit is. */
const OUTAGE_MIN_MS = 5_000;
const OUTAGE_CHECK_MS = 1_000;
const REPLACES_MAX = 64;
const STALE_RETRIES_MAX = 2;
const LATE_LOSSES_MAX = 2;
/** After a waiter has sent one long poll, the response to the next one is due in 2 intervals. */
const POLLED_INTERVALS = 2.25;

export class Acquisition {
  readonly #waitUntil: number;
  readonly #calledAt = wallNow();
  #state: LeaseState | undefined;
  #replaces: string[] = [];

  constructor(
    private readonly call: Call,
    private readonly route: "acquire" | "once/begin",
    private readonly fields: object,
  ) {
    this.#waitUntil = now() + (duration("waitMs", call.options.waitMs, 0) ?? Infinity);
  }

  /**
   * Waits for a grant or a completed job, and passes it to `use`. That happens synchronously after
   * the last check of the clock and the signal, so no other code can run in between.
   */
  async run<T>(use: (body: Body, hold: () => Hold) => Promise<T>, resolution?: object): Promise<T> {
    const { name, signal, settings, renewer } = this.call;
    try {
      for (let losses = 0; ; losses++) {
        // A resolver's hold has ended, but its handle is renewed again for the resolution.
        const previous = this.#state;
        const state = this.#state = renewer.start(previous?.handle ?? await this.#open());
        if (previous) renewer.stop(previous);
        const reply = await this.#poll(state, losses === 0 ? resolution : undefined);
        signal.throwIfAborted();
        if (!reply.error && remainingMs(reply, state) > 0) {
          if (!hasLease(reply)) renewer.stop(state);
          // Not awaited: once the work has started, its errors must not undo the job.
          return use(reply.body, () => renewer.hold(name, reply.body.token ?? 0, state));
        }
        if (reply.error && reply.error.code !== "LK-LOST") throw reply.error;
        if (losses >= LATE_LOSSES_MAX && now() >= this.#waitUntil) {
          throw new UnavailableError("LK-UNAVAILABLE", `the requests for ${name} expired before `
            + "the work could start; check the cluster, or increase ttlMs");
        }
        void this.#release();
        await backOff(losses, settings.intervalMs, signal);
      }
    } catch (error) {
      await this.abandon();
      throw error;
    }
  }

  /** Gives up before any work has started. */
  async abandon(): Promise<void> {
    this.call.admission.leave(this);
    const released = this.#release();
    void join(released, RELEASE_LINGER_MS);
    await join(released, RELEASE_WAIT_MS);
  }

  async #release(): Promise<void> {
    const [{ cleanup, renewer }, state] = [this.call, this.#state];
    if (!state) return;
    this.#state = undefined;
    this.#replaces = [...this.#replaces, state.handle].slice(-REPLACES_MAX);
    // An expiry releases a lock just as well, but would leave a job interrupted.
    const undo = this.route === "once/begin" || undefined;
    if (!undo) renewer.stop(state);
    await cleanup.release(state.handle, undo);
    renewer.stop(state);
  }

  /** Waits for admission, and returns since when the call has seen no progress. */
  async #enter(): Promise<number> {
    const { admission, signal, transport } = this.call;
    const [start, admitted] = [now(), admission.enter(this)];
    for (;;) {
      const isAdmitted = await race(admitted, OUTAGE_CHECK_MS, signal);
      const since = Math.max(start, transport.openedAt);
      // At its outage limit, the call makes its own last attempts, which provide the error.
      if (isAdmitted || now() >= since + this.#outageLimitMs(since)) return since;
    }
  }

  async #open(): Promise<string> {
    const { renewer, signal } = this.call;
    signal.throwIfAborted();
    await race(renewer.prepare(), Infinity, signal);
    const since = await this.#enter();
    const { owner, ttlMs } = this.call.settings;
    const { body, error } = await this.#send("open", () => ({ ...owner, ttl_ms: ttlMs }), since);
    if (error) throw error;
    return String(body.handle);
  }

  /** Repeats the request while it is queued, or its grant is stale. */
  async #poll(state: LeaseState, resolution?: object): Promise<Reply> {
    const [{ options, settings }, { handle }] = [this.call, state];
    let [position, staleRetries] = [0, 0];
    for (;;) {
      const reply = await this.#send(this.route, () => this.#body(handle, position, resolution));
      this.call.admission.leave(this);
      const previous = position;
      position = reply.body.position ?? 0;
      if (!reply.error) {
        if (hasLease(reply)) state.applyGrant(reply);
        // A timeout or a SIGTERM that occurred during a block must be handled before work starts.
        if (now() - reply.sent.monotonic > settings.intervalMs) await race(undefined, 0);
        const isFresh = remainingMs(reply, state) >= settings.ttlMs / 2;
        if (isFresh || staleRetries++ >= STALE_RETRIES_MAX) return reply;
      } else if (reply.body.position === undefined) {
        return reply;
      } else if (position > 0) {
        state.setPolledUntil(reply.sent.monotonic + POLLED_INTERVALS * settings.intervalMs);
        if (position !== previous) options.onWait?.(position);
        if (now() < this.#waitUntil) continue;
        const why = reply.body.error?.message;
        throw new TimeoutError(`timed out after ${options.waitMs} ms: ${why}`);
      }
    }
  }

  #body(handle: string, position: number, resolution?: object) {
    const { name, options: { purpose, waitMs }, settings: { ttlMs, intervalMs } } = this.call;
    // The first request returns at once, so that `onWait` is called promptly.
    const pollMs = position > 0 ? Math.min(intervalMs, Math.ceil(this.#waitUntil - now())) : 1;
    const wait_ms = waitMs === 0 ? 0 : Math.max(1, pollMs);
    const body = { ...this.fields, handle, name, purpose, ttl_ms: ttlMs, wait_ms };
    if (this.route === "acquire") return body;
    const times = { called_at_ms: this.#calledAt, sent_at_ms: wallNow() };
    return { ...body, ...times, resolution, replaces: this.#replaces };
  }

  #send(route: Route, body: Request["body"], start = now()): Promise<Reply> {
    const { transport, signal, settings } = this.call;
    const until = start + this.#outageLimitMs(start);
    const shouldRepeat = (reply: Reply) => {
      if (until === Infinity && isOutage(reply) && now() - start > OUTAGE_MIN_MS) {
        settings.warn(`waiting for the cluster: ${reply.error?.message}`, "outage");
      }
      return isOutage(reply);
    };
    return transport.send({ route, body, signal, until, shouldRepeat });
  }

  #outageLimitMs(start: number): number {
    const { transport, options, settings: { connectTimeoutMs } } = this.call;
    if (options.waitMs === 0) return connectTimeoutMs ?? OUTAGE_MIN_MS;
    // A wrong URL must fail even if the call has no wait limit.
    const limitMs = connectTimeoutMs ?? (transport.openedAt ? Infinity : CONNECT_TIMEOUT_MS);
    return Math.min(limitMs, Math.max(this.#waitUntil - start, OUTAGE_MIN_MS));
  }
}

/** The response for a completed job has no lease, and does not become stale. */
function hasLease({ body }: Reply): boolean {
  return (body.valid_ms ?? undefined) !== undefined;
}

/** Includes what the renewals have found out while the grant was unread. */
function remainingMs(reply: Reply, state: LeaseState): number {
  if (!hasLease(reply)) return Infinity;
  return state.is("lost") || state.is("revoked") ? 0 : state.remainingMs();
}
