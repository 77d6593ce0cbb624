// Classifies the responses of all routes.

import {
  BusyError, InterruptedError, LockkeeperError, LostError, PausedError, RevokedError,
  UnavailableError,
} from "./errors";
import type { Holder } from "./types";

/** The response fields of all routes. */
export interface Body {
  handle?: string;
  cluster?: string;
  completed?: Body;
  holder?: { token: number; purpose: string; owner: Omit<Holder, "token" | "purpose"> };
  token?: number;
  valid_ms?: number | null;
  was_held?: boolean;
  run?: boolean;
  must_resolve?: boolean;
  interrupted?: number[];
  scheduled_at?: string | null;
  has_result?: boolean;
  result?: unknown;
  outcome?: string;
  warnings?: string[];
  position?: number;
  results?: { status: number; body?: Body }[];
  error?: { code?: string; message?: string; advice?: string };
}

/** A field of each route's successful response, which another service would not send. */
const REQUIRED = {
  "open": "handle",
  "acquire": "valid_ms",
  "renew": "valid_ms",
  "release": "was_held",
  "observe": "cluster",
  "once/open": "cluster",
  "once/begin": "run",
  "once/end": "outcome",
  "batch": "results",
} as const;

/** It never reaches the application, and a stack trace for each poll would be expensive. */
const QUEUED = new BusyError("the request is queued");

export type Route = keyof typeof REQUIRED;

export function parseBody(text: string): Body {
  try {
    return Object(JSON.parse(text)) as Body;
  } catch {
    // The status decides what a proxy's error page means.
    return {};
  }
}

export function isTemporary(status: number, { error }: Body): boolean {
  return (status >= 500 && status !== 501) || status === 408 || (status === 429 && !error?.code);
}

/** Returns a response's error, if any. After `UnavailableError`, the request is repeated. */
export function classify(route: Route, status: number, body: Body): LockkeeperError | undefined {
  if (status === 200 && body[REQUIRED[route]] !== undefined) return undefined;
  const { code, message = `HTTP status ${status}`, advice } = body.error ?? {};
  const text = advice ? `${message}; ${advice}` : String(message);
  if (isTemporary(status, body)) {
    const isSpecific = code && code !== "LK-UNKNOWN-OUTCOME";
    return new UnavailableError(isSpecific ? code : "LK-UNAVAILABLE", text);
  }
  if (/open|observe/.test(route) && (status === 404 || status === 405)) {
    return new LockkeeperError("LK-UNSUPPORTED",
      `the server does not serve Lockkeeper's HTTP API (${message}); check the URL`);
  }
  switch (code) {
    // The advice for these codes is about handles, which the application never sees.
    case "LK-BUSY": return body.position === undefined ? new BusyError(message) : QUEUED;
    case "LK-LOST": return new LostError(message);
    case "LK-REVOKED": return new RevokedError(message);
    case "LK-ONCE-INTERRUPTED":
      return new InterruptedError(`${message}; pass onInterrupted to resolve it, or again: true`,
        body.interrupted ?? []);
    case "LK-PAUSED": return new PausedError(message);
    case undefined:
      return new LockkeeperError("LK-PROTOCOL",
        `the response to ${route} is not from a Lockkeeper server (${text}); check the URL`);
    default: return new LockkeeperError(code, text);
  }
}
