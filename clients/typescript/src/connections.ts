// Sends single HTTP requests over pooled connections.

import http from "node:http";
import https from "node:https";
import { Addresses } from "./addresses";
import { after } from "./clock";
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
  signal?: AbortSignal;
}

export interface HttpResponse {
  status: number;
  text: string;
}

export class Connections {
  readonly #addresses = new Addresses();
  readonly #pools = new Map<string, http.Agent>();
  readonly #authorities = new Map<string, Promise<string>>();

  /** Resolves to the status and the body, or to undefined after a timeout. */
  async post(target: Target, endpoint: Endpoint, { route, body, timeoutMs, signal }: HttpRequest) {
    let request: http.ClientRequest | undefined;
    let isOver = false;
    this.#addresses.refresh(target);
    const exchange = this.#tls(target, endpoint).then((tls) => {
      if (isOver) return undefined;
      const { host, port } = endpoint;
      const headers = {
        "Content-Type": "application/json",
        "Sec-Lockkeeper-Client": "typescript",
        ...(target.token && { Authorization: `Bearer ${target.token.secret}` }),
      };
      const agent = this.#pool(route, tls !== undefined);
      const { lookup } = this.#addresses;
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
      return response;
    } finally {
      isOver = true;
      unsubscribe();
      if (!response) request?.destroy();
    }
  }

  /** Closes the connections that have no request in progress. */
  closeIdle(): void {
    for (const pool of this.#pools.values()) {
      Object.values(pool.freeSockets).flat().forEach((socket) => socket?.destroy());
    }
  }

  /** Waiters have their own pool, so that they cannot occupy the connections of renewals. */
  #pool(route: string, isSecure: boolean): http.Agent {
    const key = `${isSecure} ${route === "batch" || route === "once/end"}`;
    const pool = this.#pools.get(key)
      ?? new (isSecure ? https : http).Agent({ keepAlive: true, timeout: 30_000 });
    this.#pools.set(key, pool);
    return pool;
  }

  async #tls(target: Target, endpoint: Endpoint) {
    const { host } = endpoint;
    const { token, files } = target;
    if (!token) return files && { ...tlsOptions(host, files), ...files.pem };
    const key = caKey(target, endpoint);
    const ca = this.#authorities.get(key) ?? fetchCa(endpoint, token, this.#addresses.lookup);
    this.#authorities.set(key, ca);
    return { ...tlsOptions(host, token), ca: await ca };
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
        resolve({ status: response.statusCode ?? 0, text: Buffer.concat(chunks).toString() });
      });
    });
  });
}
