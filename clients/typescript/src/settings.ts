// Validates options, and applies their defaults.

import { hostname, userInfo } from "node:os";
import { basename } from "node:path";
import { now } from "./clock";
import { ConfigError } from "./errors";
import type { ClientOptions } from "./types";

export const CONNECT_TIMEOUT_MS = 10_000;
const WARNING_INTERVAL_MS = 60_000;

export type Settings = ReturnType<typeof makeSettings>;

export function makeSettings(url: string | undefined, options: ClientOptions) {
  checkOptions(options,
    ["ttlMs", "connectTimeoutMs", "accessToken", "accessTokenFile", "tls", "onWarning"]);
  if (!url) {
    throw new ConfigError("no URL; set LOCKKEEPER_URL to lockkeeper://host:port[,host:port...]");
  }
  const ttlMs = duration("ttlMs", options.ttlMs, 1_000) ?? 10_000;
  const { accessToken, accessTokenFile, tls } = options;
  const program = basename(process.argv[1] ?? "node");
  // With this label, `lockkeeper explain` finds a wait for the enclosing command's lock.
  const parent = process.env["LOCKKEEPER_SESSION"];
  const labels = parent?.length === 16 ? { parent } : {};
  return {
    ttlMs,
    /** The time between renewals, and the length of a long poll. */
    intervalMs: Math.floor(Math.min(ttlMs / 5, 2_000)),
    connectTimeoutMs: duration("connectTimeoutMs", options.connectTimeoutMs, 1),
    owner: { host: hostname(), pid: process.pid, user: userName(), program, labels },
    url,
    credentials: { accessToken, accessTokenFile, tls },
    warn: warner(options.onWarning),
  };
}

/** In JavaScript, a misspelled option would otherwise be ignored. */
export function checkOptions(options: object, known: string[]): void {
  if (Object.prototype.toString.call(options) !== "[object Object]") {
    throw new ConfigError("the options must be a plain object");
  }
  const unknown = Object.keys(options).find((name) => !known.includes(name));
  if (unknown) throw new ConfigError(`unknown option "${unknown}"; use ${known.join(", ")}`);
}

export function duration(name: string, ms: number | undefined, min: number): number | undefined {
  if (ms === undefined) return undefined;
  if (typeof ms === "number" && ms >= min) return Math.min(Math.ceil(ms), Number.MAX_SAFE_INTEGER);
  throw new ConfigError(`${name} must be a number of milliseconds, and at least ${min}`);
}

function userName(): string {
  try {
    return userInfo().username;
  } catch {
    // A container's user ID may have no name.
    return String(process.getuid?.() ?? "");
  }
}

/** Suppresses repeated warnings. A failing logger must not stop renewals. */
function warner(log = (message: string) => console.warn(`lockkeeper: ${message}`)) {
  let last = { topic: "", at: 0 };
  return (message: string, topic = message): void => {
    if (topic === last.topic && now() - last.at < WARNING_INTERVAL_MS) return;
    last = { topic, at: now() };
    Promise.resolve(message).then(log).catch(console.error);
  };
}
