// Host names, and an application that fills libuv's thread pool.

import assert from "node:assert/strict";
import dns from "node:dns";
import { after, describe, it } from "node:test";
import { startServer } from "lockkeeper/testing";
import { Addresses } from "../../clients/typescript/dist/addresses.js";
import { startProgram, temporaryDirectory, until } from "../support/common.mjs";
import { joinUrls, never, startProxy } from "../support/proxy.mjs";
import { cli, newToken, run, startCluster } from "../support/servers.mjs";

const server = await startServer();
const named = (url) => url.replace("127.0.0.1", "localhost");

/** Makes each kind of call. A read from a FIFO occupies the pool's only thread for two TTLs. */
async function assertKeepsLocks(t, url) {
  const fifo = `${temporaryDirectory()}/fifo`;
  await run("mkfifo", [fifo]);
  const program = startProgram(t, url, `import fs from "node:fs";
    import { CALLS } from "./test/support/calls.mjs";
    const [client, calls] = [connect({ ttlMs: 3000 }), Object.values(CALLS)];
    let read;
    const work = async (lease) => {
      if (!read) setTimeout(fs.writeFileSync, 6000, "${fifo}", "");
      await (read ??= fs.promises.readFile("${fifo}"));
      lease.throwIfLost();
    };
    await Promise.all(calls.map((call) => call(client, crypto.randomUUID(), {}, work)));`,
  [], { UV_THREADPOOL_SIZE: "1" });
  assert.deepEqual([await program.exited, program.output], [[0, null], ""]);
}

describe("renewals do not need the thread pool", { concurrency: 2 }, () => {
  after(server.stop);

  it("for their first connection", (t) => assertKeepsLocks(t, named(server.url)));

  it("to reconnect", async (t) => {
    let renewals = 0;
    await assertKeepsLocks(t, named(await startProxy(t, server.url,
      ({ route, forward }) => (route === "renew" && renewals++ % 2 ? undefined : forward()))));
  });

  it("to fail over to a server that has not been used", async (t) => {
    const url = await startProxy(t, server.url,
      ({ route, forward }) => (route === "renew" ? never() : forward()));
    await assertKeepsLocks(t, joinUrls(url, named(server.url)));
  });

  it("to fetch the CA certificate", async (t) => {
    const file = `${temporaryDirectory()}/cluster.pem`;
    await cli("cert", "new", file);
    const [secure] = await startCluster(t, 1, ["--tls", file]);
    const token = await newToken(secure, "write", "*");
    await assertKeepsLocks(t, named(`lockkeeper://${token}@${secure.address}`));
  });
});

it("a changed DNS record is used as soon as a lookup returns it", async (t) => {
  const [addresses, lookups] = [new Addresses(), []];
  t.mock.method(dns, "lookup", (host, options, callback) => lookups.push(callback));
  const respond = (address) => lookups.shift()(null, [{ address, family: 4 }]);
  const lookUp = (meanwhile) => {
    let result;
    addresses.lookup(0)("server", {}, (error, address) => (result = error?.message ?? address));
    meanwhile?.();
    return until(() => result);
  };
  assert.equal(await lookUp(() => setTimeout(respond, 100, "127.0.0.1")), "127.0.0.1");
  assert.equal(await lookUp(() => respond("127.0.0.2")), "127.0.0.2");
  assert.deepEqual([await lookUp(), await lookUp(), lookups.length], ["127.0.0.2", "127.0.0.2", 1]);
  assert.equal(await lookUp(() => respond("127.0.0.3")), "127.0.0.3");
  assert.equal(await lookUp(() => lookups.shift()(new Error("not found"))), "not found");
});
