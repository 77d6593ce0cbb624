// Repeats requests until a server gives a definite answer.

import { Batches } from "./batches";
import { type Instant, instant, now } from "./clock";
import { ConfigError, describe, type LockkeeperError, UnavailableError } from "./errors";
import { type Exchange, Failover, type FailoverSettings, type Seed } from "./failover";
import { createHandle } from "./handle-start";
import { type Body, classify, type Route } from "./responses";
import { backOff, race } from "./waits";

const ATTEMPT_MAX_MS = 10_000;
/** How long the last attempt may outlast its request's time limit. */
const GRACE_MS = 1_000;
/** How long a request fails before the client logs that. Elections are shorter. */
const NOTICE_MS = 1_000;
/** The error codes of an unknown host, an untrusted certificate, and a server without TLS. */
const MISCONFIGURED = /ENOTFOUND|CERT|SIGNATURE|EPROTO|WRONG_VERSION|LK-CONFIG/;

export interface Request {
  route: Route;
  /** Called for each attempt. */
  body: () => { wait_ms?: number; handle?: string; [field: string]: unknown };
  /** When to stop repeating the request, on the monotonic clock. */
  until: number;
  signal?: AbortSignal;
  /** Sees the reply to each attempt, and returns whether to repeat the request. */
  shouldRepeat?: (reply: Reply) => boolean;
}

export interface Reply {
  status: number;
  body: Body;
  error?: LockkeeperError;
  /** When the answered attempt was sent. */
  sent: Instant;
  /** Whether an earlier attempt may have taken effect. */
  isRepeat: boolean;
  /** The start of a handle of the cluster that has responded. */
  handleStart?: string | undefined;
}

export const isOutage = (reply: Reply) => reply.error instanceof UnavailableError;

export class Transport {
  readonly failover: Failover;
  /** When a request for a new handle last succeeded, or 0 if no server has been available yet. */
  openedAt = 0;
  readonly #batches: Batches;
  readonly #misconfigured = new Set<string>();
  /** The last failure of a call, unless a definite response has followed it. */
  #outage: LockkeeperError | undefined;
  #isOutageLogged = false;
  #handleStart: string | undefined;

  constructor(private readonly settings: FailoverSettings, seed?: Seed) {
    this.failover = new Failover(settings, seed);
    this.#batches = new Batches(this.failover);
  }

  /** Resolves to the last reply, also if that is an error. Rejects only on cancellation. */
  async send({ route, body: build, signal, until, shouldRepeat = isOutage }: Request) {
    const [start, baseMs] = [now(), Math.max(this.settings.intervalMs, 500)];
    let allowanceMs = Math.max(baseMs, 2 * Math.min(this.failover.latencyMs, baseMs));
    for (let failures = 0; ; failures++) {
      signal?.throwIfAborted();
      const fields = build();
      // Only a request that returns at once can find a responsive server quickly.
      if (failures > 0 && fields.wait_ms) fields.wait_ms = 1;
      const [body, waitMs] = [JSON.stringify(fields), fields.wait_ms ?? 0];
      const leftMs = Math.max(0, until - now()) + GRACE_MS;
      const timeoutMs = Math.min(allowanceMs, leftMs);
      // The attempt outlives `signal`, or calls with short timeouts would never cause a failover.
      const attempt = this.#batches.post({ route, body, waitMs, timeoutMs, signal })
        .then(async (exchange) => {
          const { status, body, sent, isCopied, isTimeout, handleStart } = exchange;
          const error = await this.#judge(route, fields.handle, exchange);
          const isRepeat = failures > 0 || isCopied;
          const reply: Reply = { status, body, error, sent, isRepeat, handleStart };
          if (!isOutage(reply)) this.#learn(exchange, Boolean(fields.handle && fields.open));
          if (route !== "renew") this.#track(reply);
          const isFinal = !shouldRepeat(reply);
          if (isFinal) this.failover.markAnswered(exchange);
          else if (!isTimeout || waitMs <= 1) this.failover.move(exchange.turn);
          if (isTimeout && waitMs <= 1) allowanceMs = Math.min(2 * allowanceMs, ATTEMPT_MAX_MS);
          return { reply, isFinal };
        });
      // The attempt can be queued behind calls that have no time limit.
      const { reply, isFinal } = await race(attempt, waitMs + leftMs + GRACE_MS, signal)
        ?? { reply: this.#unanswered(), isFinal: false };
      if (isFinal) return reply;
      // A single failure can result from a stale connection or a blocked event loop.
      const isOver = failures > 0 && now() >= until;
      if (isOver || (failures > 0 && now() - start > NOTICE_MS)) this.#logOutage();
      if (isOver) return reply;
      await backOff(failures, this.settings.intervalMs / 4, signal);
    }
  }

  /**
   * Returns a handle that its first request opens, if the servers support that. During an outage,
   * that request could commit after its call has failed, and would need a release.
   */
  createHandle(): string | undefined {
    return this.#handleStart && !this.#outage ? createHandle(this.#handleStart) : undefined;
  }

  /** Adds the current outage to the reason of a signal that has timed out. */
  explain(reason: unknown): unknown {
    this.#logOutage();
    const { name, message } = Object(reason) as Partial<Error>;
    if (!this.#outage || name !== "TimeoutError") return reason;
    const error = new DOMException(`${message}: ${this.#outage.message}`, name);
    return Object.assign(error, { cause: this.#outage });
  }

  async #judge(route: Route, handle: string | undefined, exchange: Exchange) {
    const { status, body, target, endpoint } = exchange;
    if (status === 0) return this.#unreachable(exchange);
    const objection = await this.failover.cluster.check(target, endpoint, handle, body);
    const error = objection ?? classify(route, status, body);
    if (!error && handle === undefined) this.openedAt = now();
    return error;
  }

  #learn({ handleStart, target }: Exchange, isOpening: boolean): void {
    const isOwn = handleStart && this.failover.cluster.isOwn(target, handleStart);
    this.#handleStart = isOwn ? handleStart : undefined;
    if (isOpening) this.openedAt = now();
  }

  #unanswered(): Reply {
    const error = this.#outage ??= new UnavailableError("LK-UNREACHABLE", "no server responds");
    return { status: 0, body: {}, error, sent: instant(), isRepeat: true };
  }

  #track(reply: Reply): void {
    this.#outage = isOutage(reply) ? reply.error : undefined;
    this.#isOutageLogged &&= this.#outage !== undefined;
  }

  #logOutage(): void {
    if (!this.#outage || this.#isOutageLogged) return;
    this.#isOutageLogged = true;
    this.settings.warn(`waiting for the cluster: ${this.#outage.message}`, "outage");
  }

  /** A configuration that has never worked, and fits none of the servers, is a permanent error. */
  #unreachable({ target, endpoint: { label }, failure }: Exchange): LockkeeperError {
    const message = `no server can be reached: ${label}: ${describe(failure)}`;
    if (MISCONFIGURED.test(String((failure as NodeJS.ErrnoException).code)) && !this.openedAt) {
      this.#misconfigured.add(label);
      const fitsNone = target.endpoints.every((it) => this.#misconfigured.has(it.label));
      if (fitsNone) return new ConfigError(message);
    }
    // The refusal of the only server that responds explains an outage better than a silent address.
    return new UnavailableError("LK-UNREACHABLE", this.failover.cluster.refusal ?? message);
  }
}
