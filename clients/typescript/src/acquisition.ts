// The acquisition loop of locks, elections and jobs.

import type { Call } from "./call";
import { now, wallNow } from "./clock";
import { LockkeeperError, LostError, TimeoutError, UnavailableError } from "./errors";
import type { Hold } from "./hold";
import type { LeaseState } from "./lease-state";
import type { Body, Route } from "./responses";
import { CONNECT_TIMEOUT_MS, duration } from "./settings";
import { clusterOf } from "./survey";
import type { Reply, Request } from "./transport";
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
/** The part of each queue in which all waiters use long polls. */
const FRONT_POSITIONS = 64;
/** How long a waiter without a long poll pauses. This leaves 60% of the TTL for a failover. */
const PAUSE_INTERVALS = 2;

export class Acquisition {
  readonly #waitUntil: number;
  readonly #calledAt = wallNow();
  #state: LeaseState | undefined;
  #replaces: string[] = [];
  /** Set until the first response for a handle that this client has created. */
  #opening: { open: object; since: number } | undefined;

  constructor(
    private readonly call: Call,
    private readonly route: "acquire" | "once/begin",
    private readonly fields: Record<string, unknown>,
  ) {
    this.#waitUntil = now() + (duration("waitMs", call.options.waitMs, 0) ?? Infinity);
  }

  /**
   * Waits for a grant or a completed job, and passes it to `use`. That happens synchronously after
   * the last check of the clock and the signal, so no other code can run in between.
   */
  async run<T>(use: (body: Body, hold: () => Hold) => Promise<T>, resolution?: object): Promise<T> {
    const { name, signal, settings, renewer, longPolls, shortPolls } = this.call;
    try {
      for (let losses = 0; ; losses++) {
        // A resolver's hold has ended, but its handle is renewed again for the resolution.
        const previous = this.#state;
        const { handle, completed }: Body = previous ?? await this.#open(losses === 0);
        if (completed) {
          this.call.admission.leave(this);
          signal.throwIfAborted();
          return use(completed, noHold);
        }
        const state = this.#state = renewer.start(String(handle));
        if (previous) renewer.stop(previous);
        const reply = await this.#poll(state, losses === 0 ? resolution : undefined)
          .finally(() => [longPolls, shortPolls].forEach((slots) => slots.leave(this)));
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
      const explained = error === signal.reason ? this.call.transport.explain(error) : error;
      await this.abandon();
      throw explained;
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

  /** Resolves to a new handle, or to the result of a completed one-time job. */
  async #open(isFirst: boolean): Promise<Body> {
    const { renewer, signal, transport } = this.call;
    signal.throwIfAborted();
    await race(renewer.prepare(), Infinity, signal);
    const since = await this.#enter();
    const { owner, ttlMs } = this.call.settings;
    const [open, { input, schedule, every_ms }] = [{ ...owner, ttl_ms: ttlMs }, this.fields];
    const isRecurring = Boolean(schedule ?? every_ms);
    const handle = isFirst && !isRecurring ? transport.createHandle() : undefined;
    if (handle) {
      this.#opening = { open, since };
      return { handle };
    }

    let reply;
    if (this.route === "once/begin" && !isRecurring) {
      reply = await this.#send("once/open", () => ({ name: this.call.name, input, open }), since);
    }

    // The input and the owner may exceed the size limit only together.
    if (!reply || reply.status === 413) {
      reply = await this.#send("open", () => open, since);
    }
    if (reply.error) throw reply.error;
    return reply.body;
  }

  /** Repeats the request while it is queued, or its grant is stale. */
  async #poll(state: LeaseState, resolution?: object): Promise<Reply> {
    const [{ options, settings }, { handle }] = [this.call, state];
    let [position, staleRetries, mayWait] = [0, 0, false];
    for (;;) {
      const body = () => this.#body(handle, mayWait, resolution);
      const sent = this.#send(this.route, body, this.#opening?.since);
      const reply = this.#checkOpening(await sent, handle);
      this.call.admission.leave(this);
      this.call.shortPolls.leave(this);
      const previous = position;
      [position, mayWait] = [reply.body.position ?? 0, false];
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
        if (now() >= this.#waitUntil) {
          const why = reply.body.error?.message;
          throw new TimeoutError(`timed out after ${options.waitMs} ms: ${why}`);
        }
        mayWait = position <= FRONT_POSITIONS || await this.#pause(state);
      }
    }
  }

  /** Handles the reply to a request that may have opened its handle. */
  #checkOpening(reply: Reply, handle: string): Reply {
    if (!this.#opening) return reply;
    this.#opening = undefined;

    // A replay opens no session, so an earlier attempt still could.
    if (!reply.error && !hasLease(reply) && reply.isRepeat) {
      void this.call.cleanup.release(handle, true);
    }
    // The owner may make the request too large, or the URL may now lead to another cluster.
    const isForeign = reply.status === 400 && clusterOf(reply.handleStart) !== clusterOf(handle);
    if (reply.status !== 413 && !isForeign) return reply;
    return { ...reply, error: new LostError("the handle was not opened") };
  }

  /** Waits for a slot for long polls. Resolves to false if a short poll is due first. */
  async #pause(state: LeaseState): Promise<boolean> {
    const { longPolls, shortPolls, signal, settings: { intervalMs } } = this.call;
    state.setPolledUntil(now() + (PAUSE_INTERVALS + 0.75) * intervalMs);
    // Pauses that end together share a batch.
    const dueAt = now() + PAUSE_INTERVALS * intervalMs;
    const pauseMs = Math.min(dueAt - dueAt % (intervalMs / 8), this.#waitUntil) - now();
    if (await race(longPolls.enter(this), pauseMs, signal)) return true;
    await race(shortPolls.enter(this), this.#waitUntil - now(), signal);
    return false;
  }

  #body(handle: string, mayWait: boolean, resolution?: object) {
    const { name, options: { purpose, waitMs }, settings: { ttlMs, intervalMs } } = this.call;
    // The first request returns at once, so that `onWait` is called promptly.
    const pollMs = mayWait ? Math.min(intervalMs, Math.ceil(this.#waitUntil - now())) : 1;
    const wait_ms = waitMs === 0 ? 0 : Math.max(1, pollMs);
    const open = this.#opening?.open;
    const body = { handle, open, name, purpose, ttl_ms: ttlMs, wait_ms, ...this.fields };
    if (this.route === "acquire") return body;
    const times = { called_at_ms: this.#calledAt, sent_at_ms: wallNow() };
    return { ...body, ...times, resolution, replaces: this.#replaces };
  }

  #send(route: Route, body: Request["body"], start = now()): Promise<Reply> {
    const { transport, signal } = this.call;
    return transport.send({ route, body, signal, until: start + this.#outageLimitMs(start) });
  }

  #outageLimitMs(start: number): number {
    const { transport, options, settings: { connectTimeoutMs } } = this.call;
    if (options.waitMs === 0) return connectTimeoutMs ?? OUTAGE_MIN_MS;
    // A wrong URL must fail even if the call has no wait limit.
    const limitMs = connectTimeoutMs ?? (transport.openedAt ? Infinity : CONNECT_TIMEOUT_MS);
    return Math.min(limitMs, Math.max(this.#waitUntil - start, OUTAGE_MIN_MS));
  }
}

function noHold(): never {
  throw new LockkeeperError("LK-PROTOCOL", "a completed job has no lock");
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
