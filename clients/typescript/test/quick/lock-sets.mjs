// A set tries its later locks together, and each request opens its own handle.

import assert from "node:assert/strict";
import { describe, it } from "node:test";
import { connect } from "lockkeeper";
import { startServer } from "lockkeeper/testing";
import { until } from "../support/common.mjs";
import { startProxy } from "../support/proxy.mjs";

const setOf = (length) => Array.from({ length }, (_, index) => `${index}`.padStart(4, "0"));

async function start(t) {
  const server = await startServer();
  t.after(server.stop);
  const metric = async (name) => {
    const response = await fetch(`${server.url.replace("lockkeeper:", "http:")}/metrics`);
    const text = await response.text();
    return Number(text.match(new RegExp(`\nlockkeeper_${name} (\\d+)`))[1]);
  };
  return { server, metric, client: server.connect({ ttlMs: 600_000 }) };
}

describe("a set", { concurrency: true }, () => {
  it("of any size holds all its locks, and leaves no handle", async (t) => {
    const { client, metric } = await start(t);
    for (const count of [1, 2, 3, 1_000]) {
      await client.lockAll(setOf(count), async ({ tokens }) => {
        assert.deepEqual([...tokens.keys()], setOf(count));
        await until(async () => await metric("holds") === count);
      });
      await until(async () => await metric("sessions") === 0);
    }
  });

  it("waits with only its earlier locks, and no unused handle", async (t) => {
    const { client, metric } = await start(t);
    for (const [busy, name] of setOf(6).entries()) {
      const blocker = await client.acquire(name);
      let waits = 0;
      const call = client.lockAll(setOf(6), { onWait: () => waits++ }, () => "done");

      await until(async () => (
        waits > 0 && await metric("holds") === busy + 1 && await metric("sessions") === busy + 2));
      await blocker.release();
      assert.equal(await call, "done");
    }
  });

  it("that does not wait never fails together with another", async (t) => {
    const { client } = await start(t);
    for (let round = 0; round < 20; round++) {
      const attempt = (own) =>
        client.lockAll([own, "x", "y", "z"].map((it) => round + it), { waitMs: 0 }, () => true);
      assert.ok(await Promise.any([attempt("a"), attempt("b")]));
    }
  });

  it("needs no request to open a handle, like a lock and a job", async (t) => {
    const { server, metric } = await start(t);
    let routes = [];
    const url = await startProxy(t, server.url, ({ route, body, forward }) => {
      routes.push(...body.calls?.map((it) => it.route) ?? [route]);
      return forward();
    });
    await using client = connect(url, { ttlMs: 600_000 });
    const routesOf = async (call) => {
      routes = [];
      await call();
      return routes.sort().join(" ");
    };

    // The client needs one response first, from a server that has raised its feature level.
    await until(async () => await routesOf(() => client.lock("a", () => 1)) === "acquire release");
    assert.equal(
      await routesOf(() => client.lockAll(setOf(2), () => 1)), "acquire acquire release release");
    assert.equal(await routesOf(() => client.once("b", () => 1)), "once/begin once/end");
    assert.equal(await routesOf(() => client.once("b", () => 1)), "once/begin");
    assert.equal(await metric("sessions"), 0);
  });
});
