// Sends single HTTP requests over pooled connections.

import http from "node:http";
import https from "node:https";
import type { LookupFunction } from "node:net";
import { Addresses } from "./addresses";
import { after } from "./clock";
import { HANDLE_START_HEADER } from "./handle-start";
import type { Endpoint, Target } from "./target";
import { fetchCa, tlsOptions } from "./tls";
import { onAbort, race } from "./waits";

const RESPONSE_BYTES_MAX = 1 << 20;
const CONNECT_GRACE_MS = 250;

export interface HttpRequest {
  route: string;
  body: string;
  timeoutMs: number;
  /** Aborted when the caller stops waiting. A request that has a connection continues. */
  signal?: AbortSignal | undefined;
  /** Each turn of failovers has its own connections. Those before the current one are closed. */
  pool: { lane: string; current: number; turn: number; round: number };
}

export interface HttpResponse {
  status: number;
  text: string;
  handleStart?: string | undefined;
  isAlone?: boolean;
}

export class Connections {
  readonly #addresses = new Addresses();
  readonly #pools = new Map<string, { turn: number; agent: http.Agent }>();
  readonly #authorities = new Map<string, string>();

  /** Resolves to the status and the body, or to undefined after a timeout. */
  async post(
    target: Target, endpoint: Endpoint, sent: HttpRequest,
  ): Promise<HttpResponse | undefined> {
    const { route, body, timeoutMs, signal, pool } = sent;
    const lookup = this.#addresses.lookup(pool.round);
    let request: http.ClientRequest | undefined;
    let isOver = false;
    this.#addresses.refresh(target);
    const exchange = this.#tls(target, endpoint, lookup).then((tls) => {
      if (isOver) return undefined;
      const { host, port } = endpoint;
      const headers = {
        "Content-Type": "application/json",
        "Sec-Lockkeeper-Client": "typescript",
        ...(target.token && { Authorization: `Bearer ${target.token.secret}` }),
      };
      const agent = this.#agent(pool, tls !== undefined);
      const options = { host, port, lookup, agent, headers, path: `/api/v1/${route}` };
      request = (tls ? https : http).request({ ...tls, ...options, method: "POST" });
      return readResponse(request.on("socket", (socket) => socket.unref()).end(body));
    });
    // The CA certificate may have been reissued with the same key.
    exchange.catch(() => isOver || this.#authorities.delete(caKey(target, endpoint)));
    // Until it has connected, even an unreferenced socket keeps the process alive.
    const unsubscribe = onAbort(signal, () => {
      after(CONNECT_GRACE_MS, () => request?.socket?.connecting && request.destroy());
    });
    let response;
    try {
      response = await race(exchange, timeoutMs);
      return response && { ...response, isAlone: this.#addresses.isAlone(endpoint.host) };
    } finally {
      isOver = true;
      unsubscribe();
      if (!response) request?.destroy();
    }
  }

  /** Closes the connections of earlier turns, as soon as they have no request in progress. */
  retire(before = Infinity): void {
    for (const [key, { turn, agent }] of this.#pools) {
      if (turn >= before) continue;
      this.#pools.delete(key);
      agent.maxFreeSockets = 0;
      Object.values(agent.freeSockets).flat().forEach((socket) => socket?.destroy());
    }
  }

  #agent({ lane, current, turn }: HttpRequest["pool"], isSecure: boolean): http.Agent {
    this.retire(current);
    const key = `${isSecure} ${lane} ${turn}`;
    const agent = this.#pools.get(key)?.agent
      ?? new (isSecure ? https : http).Agent({ keepAlive: true, timeout: 30_000 });
    this.#pools.set(key, { turn, agent });
    return agent;
  }

  async #tls(target: Target, endpoint: Endpoint, lookup: LookupFunction) {
    const { host } = endpoint;
    const { token, files } = target;
    if (!token) return files && { ...tlsOptions(host, files), ...files.pem };
    const key = caKey(target, endpoint);
    // Only a result is shared, because a pending handshake may have reached a silent server.
    const ca = this.#authorities.get(key) ?? await fetchCa(endpoint, token, lookup);
    this.#authorities.set(key, ca);
    return { ...tlsOptions(host, token), ca };
  }
}

function caKey(target: Target, endpoint: Endpoint): string {
  return `${target.token?.fingerprint} ${endpoint.label}`;
}

function readResponse(request: http.ClientRequest): Promise<HttpResponse> {
  return new Promise((resolve, reject) => {
    request.on("error", reject).on("response", (response) => {
      const chunks: Buffer[] = [];
      let size = 0;
      response.on("error", reject).on("data", (chunk: Buffer) => {
        size += chunk.length;
        if (size > RESPONSE_BYTES_MAX) reject(new Error("the response is larger than 1 MiB"));
        else chunks.push(chunk);
      });
      response.on("end", () => {
        const text = Buffer.concat(chunks).toString();
        const handleStart = response.headers[HANDLE_START_HEADER]?.toString();
        resolve({ status: response.statusCode ?? 0, text, handleStart });
      });
    });
  });
}
