// Queues that are longer than the number of long polls.

import assert from "node:assert/strict";
import { it } from "node:test";
import { connect, TimeoutError } from "lockkeeper";
import { startServer } from "lockkeeper/testing";
import { mustNotRun, until } from "../support/common.mjs";
import { startProxy } from "../support/proxy.mjs";

it("a long queue keeps its order for longer than a TTL, on few connections", async (t) => {
  const server = await startServer();
  t.after(server.stop);
  let [open, most] = [0, 0];
  const client = connect(await startProxy(t, server.url, ({ forward }) => {
    most = Math.max(most, ++open);
    return forward().finally(() => open--);
  }));
  const [lease, granted, calls] = [await client.acquire("a"), [], []];
  for (let index = 0; index < 700; index++) {
    await new Promise((onWait) => {
      calls.push(client.lock("a", { onWait }, () => granted.push(index)));
    });
  }
  await assert.rejects(client.lock("a", { waitMs: 11_000 }, mustNotRun), TimeoutError);
  await lease.release();
  await until(() => granted.length === calls.length, 120_000);
  assert.deepEqual(granted, [...calls.keys()]);
  assert.ok(most < 400, `${most} requests were open`);
  await Promise.all(calls);
});
