// Calls that hold no lock: the health check, and observation of a leader.

import type { Call } from "./call";
import { now } from "./clock";
import type { Route } from "./responses";
import { CONNECT_TIMEOUT_MS } from "./settings";
import type { Request } from "./transport";
import type { Holder } from "./types";
import { join } from "./waits";

export async function ping(call: Call): Promise<void> {
  const { owner, ttlMs } = call.settings;
  const { handle } = await send(call, "open", () => ({ ...owner, ttl_ms: ttlMs }));
  // The handle counts toward a session quota until it is released.
  await join(call.cleanup.release(String(handle)), limitMs(call));
}

/** With `known`, waits until the leader's fencing token differs from it. No leader counts as 0. */
export async function leader(
  call: Call, known?: number, isObserving = false,
): Promise<Holder | undefined> {
  const { name, settings: { intervalMs }, transport } = call;
  const body = () => ({ name, token: known, wait_ms: known === undefined ? 0 : intervalMs });
  for (;;) {
    const isPatient = isObserving && transport.openedAt > 0;
    const { holder } = await send(call, "observe", body, isPatient ? Infinity : limitMs(call));
    if ((holder?.token ?? 0) === known) continue;
    if (!holder) return undefined;
    const { token, purpose, owner: { host, pid, user, program } } = holder;
    return { token, purpose, host, pid, user, program };
  }
}

const limitMs = ({ settings }: Call) => settings.connectTimeoutMs ?? CONNECT_TIMEOUT_MS;

async function send(call: Call, route: Route, body: Request["body"], ms = limitMs(call)) {
  const { transport, signal } = call;
  const reply = await transport.send({ route, body, signal, until: now() + ms })
    .catch((reason: unknown) => Promise.reject(transport.explain(reason)));
  if (reply.error) throw reply.error;
  return reply.body;
}
