// A client leaves the first address of its URL if another server is much nearer.

import assert from "node:assert/strict";
import net from "node:net";
import { it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "lockkeeper";
import { startServer } from "lockkeeper/testing";
import { until } from "../support/common.mjs";
import { joinUrls, startProxy } from "../support/proxy.mjs";

const DISTANCE_MS = 200;

it("moves from a distant first address to the nearest one", async (t) => {
  const server = await startServer();
  t.after(server.stop);
  let latest;
  const site = (name, delayMs) => startProxy(t, server.url, async ({ forward }) => {
    latest = name;
    await sleep(delayMs);
    return forward();
  });
  const [far, near] = [await site("far", DISTANCE_MS), await site("near", 0)];

  // A proxy cannot delay the TCP handshake.
  const connectNow = net.connect;
  t.mock.method(net, "connect", (options) => {
    if (!options.timeout || !far.endsWith(`:${options.port}`)) return connectNow(options);
    const socket = new net.Socket();
    setTimeout(() => socket.connect(options), DISTANCE_MS);
    return socket;
  });

  await using client = connect(joinUrls(far, near), { ttlMs: 600_000 });
  assert.equal(await client.lock("a", () => latest), "far");
  await until(() => client.lock("a", () => latest === "near"));
});
