// URLs that lead to more than one cluster.

import assert from "node:assert/strict";
import { once } from "node:events";
import net from "node:net";
import { after, describe, it } from "node:test";
import { connect } from "lockkeeper";
import { startServer } from "lockkeeper/testing";
import { assertFree, until } from "../support/common.mjs";
import { joinUrls } from "../support/proxy.mjs";

const [own, foreign] = await Promise.all([startServer(), startServer()]);
const rival = own.connect({ ttlMs: 600_000 });
const held = await rival.acquire("held");
await assertFree(foreign.connect(), "elected");

/** Starts a TCP proxy, which gives a server a further address. Without a server, it is silent. */
async function startRelay(t, server) {
  const sockets = [];
  const listener = net.createServer((from) => {
    const to = server && net.connect(new URL(server.url).port, "127.0.0.1");
    sockets.push(from.on("error", () => {}));
    if (to) sockets.push(from.pipe(to).on("error", () => {}));
    to?.pipe(from);
  });
  await once(listener.listen(0, "127.0.0.1"), "listening");
  const redirect = (next) => {
    server = next;
    sockets.splice(0).forEach((socket) => socket.destroy());
  };
  const close = () => redirect(listener.close() && undefined);
  t.after(close);
  return { url: `lockkeeper://127.0.0.1:${listener.address().port}`, redirect, close };
}

/** `a` to `c` belong to the holder's cluster, and `F` to another. `s` is silent, and `d` dead. */
async function connectTo(t, letters, options) {
  const servers = { a: own, b: own, c: own, F: foreign };
  const relays = await Promise.all([...letters].map((letter) => startRelay(t, servers[letter])));
  relays.filter((_, index) => letters[index] === "d").forEach((relay) => relay.close());
  const client = connect(joinUrls(...relays.map(({ url }) => url)), options);
  t.after(() => client.close());
  return { client, relays };
}

describe("a client without TLS", { concurrency: true }, () => {
  after(async () => {
    await held.release();
    await Promise.all([own.stop(), foreign.stop()]);
  });

  for (const servers of ["abc", "Fab", "abF", "sab", "as", "da", "Fsabc", "adbd"]) {
    it(`uses the majority of ${servers}`, async (t) => {
      const { client } = await connectTo(t, servers);
      assert.equal(await client.tryAcquire("held"), undefined);
    });
  }

  for (const servers of ["Fa", "aF", "Fas", "Fabd"]) {
    it(`refuses the tie in ${servers}`, async (t) => {
      const { client } = await connectTo(t, servers);
      const error = { code: "LK-CONFIG", message: /different clusters/ };
      await assert.rejects(client.tryAcquire("held"), error);
    });
  }

  for (const servers of ["Fdd", "dda", "addbd"]) {
    it(`refuses a single server while most addresses of ${servers} are silent`, async (t) => {
      const { client } = await connectTo(t, servers, { connectTimeoutMs: 3_000 });
      const error = { code: "LK-UNREACHABLE", message: /single-server cluster/ };
      await assert.rejects(client.tryAcquire("held"), error);
    });
  }

  it("keeps its cluster until the URL leads only to another", async (t) => {
    const { client, relays } = await connectTo(t, "abc");
    await assertFree(client, "first");
    relays.slice(0, 2).forEach((relay) => relay.redirect(foreign));
    assert.equal(await client.tryAcquire("held"), undefined);
    relays[2].redirect(foreign);
    await (await until(() => client.tryAcquire("held"))).release();
  });

  it("repeats a release that has reached another cluster", async (t) => {
    const { client, relays } = await connectTo(t, "abc");
    const lock = await client.acquire("released");
    relays.slice(0, 2).forEach((relay) => relay.redirect(foreign));
    await lock.release();
    await assertFree(rival, "released");
  });
});
