// The entry point of the renewal thread.
//
// The thread also sends the application's requests. A connection needs several turns of an event
// loop, and a server closes it if a blocked loop delays the first request.

import { parentPort } from "node:worker_threads";
import { now } from "./clock";
import type { Connections, HttpResponse } from "./connections";
import { describe } from "./errors";
import type { Seed } from "./failover";
import { LeaseState } from "./lease-state";
import { Renewals } from "./renewals";
import { Transport } from "./transport";

export type Post = Parameters<Connections["post"]>;

export type Command =
  | { type: "attach"; client: number; seed: Seed }
  | { type: "post"; client: number; id: number; post: Post }
  | { type: "renew"; client: number; handle: string; memory: SharedArrayBuffer; sentAt: number }
  | { type: "detach"; client: number };

export type Notice =
  | { type: "ready"; at: number }
  | { type: "response"; id: number; response?: HttpResponse; error?: object }
  | { type: "changed"; client: number; handle: string }
  | { type: "warning"; client: number; message: string };

const clients = new Map<number, Renewals>();
const notify = (notice: Notice) => parentPort!.postMessage(notice);

function attach(client: number, seed: Seed): void {
  const warn = (message: string) => notify({ type: "warning", client, message });
  const onChange = (handle: string) => notify({ type: "changed", client, handle });
  const transport = new Transport({ ...seed.settings, warn }, seed);
  clients.set(client, new Renewals(transport, seed.settings.intervalMs, onChange));
}

parentPort!.on("message", (command: Command) => {
  const renewals = clients.get(command.client);
  if (command.type === "attach") {
    attach(command.client, command.seed);
  } else if (command.type === "post") {
    const { id, post } = command;
    renewals?.transport.failover.connections.post(...post).then(
      (response) => notify({ type: "response", id, response }),
      // A cloned error would lose its code.
      (it) => notify({ type: "response", id, error: { message: describe(it), code: it?.code } }));
  } else if (command.type === "renew") {
    renewals?.add(new LeaseState(command.handle, command.memory), command.sentAt);
  } else {
    renewals?.transport.failover.connections.retire();
    clients.delete(command.client);
  }
});
notify({ type: "ready", at: now() });
