// Chooses the server for each HTTP request.

import { after, type Instant, instant, now } from "./clock";
import { Connections } from "./connections";
import { describe } from "./errors";
import { DISTANCE_MARGIN_MS, nearest } from "./nearest";
import { type Body, isTemporary, parseBody, type Route } from "./responses";
import type { Settings } from "./settings";
import { ClusterCheck } from "./survey";
import { type Endpoint, loadTarget, type Target } from "./target";

const RELOAD_INTERVAL_MS = 1_000;
/** The shared cell that counts failovers. It selects a server, and one of its host's addresses. */
const TURN = 0;
const LATENCY_MS = 1;

export type FailoverSettings = Pick<Settings, "url" | "credentials" | "intervalMs" | "warn">;
export type Seed = ReturnType<Failover["seed"]>;

export interface Attempt {
  route: Route;
  body: string;
  /** How long the server may keep the request waiting. */
  waitMs: number;
  timeoutMs: number;
  signal?: AbortSignal | undefined;
}

/** A response, or with status 0, the failure to get one. */
export interface Exchange {
  status: number;
  body: Body;
  /** The start of a handle that the client may create. */
  handleStart?: string | undefined;
  failure?: unknown;
  isTimeout?: boolean;
  sent: Instant;
  target: Target;
  endpoint: Endpoint;
  turn: number;
  /** Whether the URL leads to no other address. */
  isAlone?: boolean;
  /** Whether another copy of the request may have taken effect. */
  isCopied: boolean;
}

export class Failover {
  readonly connections = new Connections();
  readonly cluster = new ClusterCheck();
  /** Sends the requests instead of `connections`. */
  relay: Pick<Connections, "post"> | undefined;
  /** Renewals have their own connections, which other requests cannot occupy. */
  readonly #lane: string;
  readonly #shared: Int32Array;
  #target: Target;
  #loadedAt = now();
  /** When the URL's only address last gave a definite answer. */
  #answeredAt = -Infinity;
  #hasChosenServer: boolean;

  constructor(private readonly settings: FailoverSettings, seed?: Seed) {
    this.#lane = seed ? "renewals" : "calls";
    this.#hasChosenServer = Boolean(seed);
    this.#target = seed?.target ?? loadTarget(settings.url, settings.credentials);
    this.#shared = seed?.shared ?? new Int32Array(new SharedArrayBuffer(8));
  }

  /** The state for the renewal thread, which then fails over together with this one. */
  seed(): { settings: Omit<FailoverSettings, "warn">; target: Target; shared: Int32Array } {
    const { url, credentials, intervalMs } = this.settings;
    const settings = { url, credentials, intervalMs };
    return { settings, target: this.#currentTarget(), shared: this.#shared };
  }

  get latencyMs(): number {
    return Atomics.load(this.#shared, LATENCY_MS);
  }

  /**
   * While no response arrives, this sends copies on new connections to the following addresses,
   * because a load balancer can choose the same silent server several times.
   */
  post(attempt: Attempt): Promise<Exchange> {
    const { waitMs, timeoutMs } = attempt;
    const first = Atomics.load(this.#shared, TURN);
    const delayMs = Math.max(timeoutMs / 4, 2 * this.latencyMs);
    if (waitMs > 1) return this.#send(attempt, first, first, waitMs + delayMs);
    return new Promise((resolve) => {
      const endsAt = now() + timeoutMs;
      let [last, isSettled] = [first, false];
      const settle = (exchange: Exchange) => {
        if (isSettled) return;
        isSettled = true;
        cancel();
        if (exchange.turn !== first) this.move(first, exchange.turn);
        resolve({ ...exchange, isCopied: last !== first });
      };
      const sendCopy = () => {
        if (now() >= endsAt) return;
        cancel = after(delayMs, sendCopy);
        void this.#send(attempt, first, ++last, endsAt - now())
          .then((copy) => copy.status === 0 || isTemporary(copy.status, copy.body) || settle(copy));
      };
      let cancel = after(delayMs, sendCopy);
      void this.#send(attempt, first, first, timeoutMs).then(settle);
    });
  }

  markAnswered(exchange: Exchange): void {
    const { isAlone, turn } = exchange;
    if (isAlone && turn === Atomics.load(this.#shared, TURN)) this.#answeredAt = now();
    if (!this.#hasChosenServer) this.#preferNearest(exchange);
  }

  /** If the nearest server is unusable, the client fails over as usual. */
  #preferNearest({ target: { endpoints }, turn, sent }: Exchange): void {
    this.#hasChosenServer = true;
    if (turn > 0 || endpoints.length < 2 || now() - sent.monotonic < DISTANCE_MARGIN_MS) return;
    void nearest(endpoints).then((index) => this.move(0, index));
  }

  /**
   * Concurrent failures cause one move. The connections through a load balancer are kept while some
   * of them respond, because new ones could reach the failed server again.
   */
  move(from: number, to = from + 1): void {
    if (now() - this.#answeredAt < this.settings.intervalMs) return;
    Atomics.compareExchange(this.#shared, TURN, from, to);
  }

  async #send(
    { route, body, waitMs, signal }: Attempt, current: number, turn: number, timeoutMs: number,
  ): Promise<Exchange> {
    const target = this.#currentTarget();
    const endpoints = this.cluster.endpoints(target);
    const [endpoint, sent] = [endpoints[turn % endpoints.length]!, instant()];
    const failed = { status: 0, body: {}, sent, target, endpoint, turn, isCopied: false };
    const pool = { lane: this.#lane, current, turn, round: Math.floor(turn / endpoints.length) };
    try {
      const request = { route, body, timeoutMs, signal, pool };
      const response = await (this.relay ?? this.connections).post(target, endpoint, request);
      if (!response) {
        const failure = new Error(`no response within ${Math.round(timeoutMs)} ms`);
        return { ...failed, failure, isTimeout: true };
      }
      // A latency above the timeout results from a blocked event loop, not from a slow server.
      const [{ status, text }, latencyMs] = [response, now() - sent.monotonic];
      if (status === 200 && waitMs <= 1 && latencyMs <= timeoutMs) {
        Atomics.store(this.#shared, LATENCY_MS, latencyMs);
      }
      const isAlone = response.isAlone && endpoints.length === 1;
      const { handleStart } = response;
      return { ...failed, status, body: parseBody(text), isAlone, handleStart };
    } catch (failure) {
      return { ...failed, failure };
    }
  }

  /** Rereads credential files, which can be rotated while the client runs. */
  #currentTarget(): Target {
    if (now() - this.#loadedAt < RELOAD_INTERVAL_MS) return this.#target;
    this.#loadedAt = now();
    try {
      this.#target = loadTarget(this.settings.url, this.settings.credentials);
    } catch (error) {
      this.settings.warn(`keeping the previous configuration: ${describe(error)}`);
    }
    return this.#target;
  }
}
