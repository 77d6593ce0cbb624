// Repeats requests, and fails over between servers.

import { type Instant, instant, now } from "./clock";
import { Connections } from "./connections";
import { ConfigError, describe, type LockkeeperError, UnavailableError } from "./errors";
import { type Body, classify, parseBody, type Route } from "./responses";
import type { Settings } from "./settings";
import { ClusterCheck } from "./survey";
import { type Endpoint, loadTarget, type Target } from "./target";
import { backOff, race } from "./waits";

const BATCH_MAX = 256;
const ATTEMPT_MAX_MS = 10_000;
/** How long the last attempt may outlast its request's time limit. */
const GRACE_MS = 1_000;
const RELOAD_INTERVAL_MS = 1_000;
/** The error codes of an unknown host, an untrusted certificate, and a server without TLS. */
const MISCONFIGURED = /ENOTFOUND|CERT|SIGNATURE|EPROTO|WRONG_VERSION|LK-CONFIG/;
/** The shared cell that selects the current server. Concurrent failures increment it only once. */
const FAILOVERS = 0;
const LATENCY_MS = 1;

type TransportSettings = Pick<Settings, "url" | "credentials" | "intervalMs" | "warn">;
export type TransportSeed = ReturnType<Transport["seed"]>;

export interface Request {
  route: Route;
  /** Called for each attempt. */
  body: () => { wait_ms?: number; [field: string]: unknown };
  /** When to stop repeating the request, on the monotonic clock. */
  until: number;
  signal?: AbortSignal;
  /** Sees the reply to each attempt, and returns whether to repeat the request. */
  shouldRepeat?: (reply: Reply) => boolean;
}

export interface Reply {
  body: Body;
  error?: LockkeeperError;
  /** When the answered attempt was sent. */
  sent: Instant;
  /** Whether an earlier attempt may have taken effect. */
  isRepeat: boolean;
}

export interface BatchCall {
  body: object;
  /** Sees the reply to each attempt, and returns whether to repeat the call. */
  shouldRepeat: (reply: Reply) => boolean;
}

export const isOutage = (reply: Reply) => reply.error instanceof UnavailableError;

export class Transport {
  readonly connections = new Connections();
  /** Sends the requests instead of `connections`. */
  relay: Pick<Connections, "post"> | undefined;
  /** When an acquisition last opened a handle, or 0 if no server has been available yet. */
  openedAt = 0;
  readonly #settings: TransportSettings;
  readonly #cluster = new ClusterCheck();
  readonly #misconfigured = new Set<string>();
  #target: Target;
  #loadedAt = now();
  readonly #shared: Int32Array;

  constructor(settings: TransportSettings, target?: Target, shared?: Int32Array) {
    this.#settings = settings;
    this.#target = target ?? loadTarget(settings.url, settings.credentials);
    this.#shared = shared ?? new Int32Array(new SharedArrayBuffer(8));
  }

  /** The arguments for a transport in another thread, which fails over together with this one. */
  seed() {
    const { url, credentials, intervalMs } = this.#settings;
    const settings = { url, credentials, intervalMs };
    return { settings, target: this.#currentTarget(), shared: this.#shared };
  }

  /** Resolves to the last reply, also if that is an error. Rejects only on cancellation. */
  async send(request: Request): Promise<Reply> {
    const { signal, until, shouldRepeat = isOutage } = request;
    const baseMs = Math.max(this.#settings.intervalMs, 500);
    let timeoutMs = Math.max(baseMs, 2 * Math.min(Atomics.load(this.#shared, LATENCY_MS), baseMs));
    for (let failures = 0; ; failures++) {
      signal?.throwIfAborted();
      const failovers = Atomics.load(this.#shared, FAILOVERS);
      // The attempt outlives `signal`, or calls with short timeouts would never cause a failover.
      const attempt = this.#attempt(request, failovers, timeoutMs).then((response) => {
        const reply = { ...response, isRepeat: failures > 0 };
        const isFinal = !shouldRepeat(reply);
        if (!isFinal) Atomics.compareExchange(this.#shared, FAILOVERS, failovers, failovers + 1);
        return { reply, isFinal };
      });
      const { reply, isFinal } = (await race(attempt, Infinity, signal))!;
      if (isFinal) return reply;
      // A single failure can result from a stale connection or a blocked event loop.
      if (failures > 0 && now() >= until) return reply;
      if (now() - reply.sent.monotonic >= 0.9 * timeoutMs) {
        timeoutMs = Math.min(2 * timeoutMs, ATTEMPT_MAX_MS);
      }
      await backOff(failures, this.#settings.intervalMs / 4, signal);
    }
  }

  /** Sends calls in as few requests as possible. */
  async batch(route: Route, calls: BatchCall[], until: number): Promise<void> {
    const requests = [];
    for (let start = 0; start < calls.length; start += BATCH_MAX) {
      let pending = calls.slice(start, start + BATCH_MAX);
      const body = () => ({ calls: pending.map(({ body }) => ({ route, body })) });
      const shouldRepeat = (reply: Reply) => {
        pending = pending.filter((call, index) => {
          const result = reply.body.results?.[index];
          const body = result?.body ?? {};
          const error = reply.error ?? classify(route, result?.status ?? 200, body);
          return call.shouldRepeat({ ...reply, body, error });
        });
        return pending.length > 0;
      };
      requests.push(this.send({ route: "batch", body, until, shouldRepeat }));
    }
    await Promise.all(requests);
  }

  async #attempt(
    { route, signal, until, body: build }: Request, failovers: number, allowanceMs: number,
  ) {
    const target = this.#currentTarget();
    const endpoints = this.#cluster.endpoints(target);
    const endpoint = endpoints[failovers % endpoints.length]!;
    const [sent, fields] = [instant(), build()];
    const waitMs = fields.wait_ms ?? 0;
    const timeoutMs = waitMs + Math.min(allowanceMs, Math.max(0, until - now()) + GRACE_MS);
    try {
      const request = { route, body: JSON.stringify(fields), timeoutMs, signal };
      const response = await (this.relay ?? this.connections).post(target, endpoint, request);
      if (!response) throw new Error(`no response within ${Math.round(timeoutMs)} ms`);
      const body = parseBody(response.text);
      const error = classify(route, response.status, body);
      // A latency above the timeout results from a blocked event loop, not from a slow server.
      const latencyMs = now() - sent.monotonic;
      if (!error && waitMs <= 1 && latencyMs <= timeoutMs) {
        Atomics.store(this.#shared, LATENCY_MS, latencyMs);
      }
      const objection = await this.#cluster.check(target, endpoint, fields, body);
      if (objection) return { sent, body: {}, error: objection };
      if (!error && route === "open") this.openedAt = now();
      return { sent, body, error };
    } catch (error) {
      return { sent, body: {}, error: this.#unreachable(endpoint, error) };
    }
  }

  /** A configuration that has never worked, and fits none of the servers, is a permanent error. */
  #unreachable({ label }: Endpoint, error: unknown): LockkeeperError {
    const message = `no server can be reached: ${label}: ${describe(error)}`;
    if (MISCONFIGURED.test(String((error as NodeJS.ErrnoException).code)) && !this.openedAt) {
      this.#misconfigured.add(label);
      const fitsNone = this.#target.endpoints.every((it) => this.#misconfigured.has(it.label));
      if (fitsNone) return new ConfigError(message);
    }
    return new UnavailableError("LK-UNREACHABLE", message);
  }

  /** Rereads credential files, which can be rotated while the client runs. */
  #currentTarget(): Target {
    if (now() - this.#loadedAt < RELOAD_INTERVAL_MS) return this.#target;
    this.#loadedAt = now();
    try {
      this.#target = loadTarget(this.#settings.url, this.#settings.credentials);
    } catch (error) {
      this.#settings.warn(`keeping the previous configuration: ${describe(error)}`);
    }
    return this.#target;
  }
}
