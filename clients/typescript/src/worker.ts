// The entry point of the renewal thread.

import { parentPort } from "node:worker_threads";
import type { Addresses } from "./addresses";
import { now } from "./clock";
import { LeaseState } from "./lease-state";
import { Renewals } from "./renewals";
import { Transport, type TransportSeed } from "./transport";

export type Command =
  | { type: "attach"; client: number; seed: TransportSeed }
  | { type: "addresses"; client: number; known: Addresses["known"] }
  | { type: "renew"; client: number; handle: string; memory: SharedArrayBuffer; sentAt: number }
  | { type: "detach"; client: number };

export type Notice =
  | { type: "ready"; at: number }
  | { type: "changed"; client: number; handle: string }
  | { type: "warning"; client: number; message: string };

const clients = new Map<number, Renewals>();
const notify = (notice: Notice) => parentPort!.postMessage(notice);

function attach(client: number, { settings, target, shared }: TransportSeed): void {
  const warn = (message: string) => notify({ type: "warning", client, message });
  const onChange = (handle: string) => notify({ type: "changed", client, handle });
  const transport = new Transport({ ...settings, warn }, target, shared);
  clients.set(client, new Renewals(transport, settings.intervalMs, onChange));
}

parentPort!.on("message", (command: Command) => {
  const renewals = clients.get(command.client);
  if (command.type === "attach") {
    attach(command.client, command.seed);
  } else if (command.type === "addresses") {
    renewals?.transport.connections.addresses.merge(command.known);
  } else if (command.type === "renew") {
    renewals?.add(new LeaseState(command.handle, command.memory), command.sentAt);
  } else {
    renewals?.transport.connections.closeIdle();
    clients.delete(command.client);
  }
});
notify({ type: "ready", at: now() });
