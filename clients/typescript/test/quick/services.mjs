// Leader observation, sets of locks, the health check, and how calls report an outage.

import assert from "node:assert/strict";
import { after, describe, it } from "node:test";
import { BusyError, Client, ClosedError, connect, LostError, TimeoutError } from "lockkeeper";
import { startServer } from "lockkeeper/testing";
import { aborted, assertFree, mustNotRun, until } from "../support/common.mjs";
import { startProxy } from "../support/proxy.mjs";

const server = await startServer();
const [client, rival] = [server.connect({ ttlMs: 3_000 }), server.connect()];

describe("a client", { concurrency: true }, () => {
  after(server.stop);

  it("observes each leader until it is closed", async () => {
    const observer = new Client(server.url);
    const leaders = observer.observe("leader");
    assert.deepEqual(await leaders.next(), { done: false, value: undefined });
    for (const purpose of ["first", "second"]) {
      const next = leaders.next();
      await rival.lock("leader", { purpose }, async ({ token }) => {
        const { value } = await next;
        assert.deepEqual([value.token, value.purpose, value.pid], [token, purpose, process.pid]);
        assert.deepEqual(await rival.leader("leader"), value);
      });
      assert.equal((await leaders.next()).value, undefined);
    }
    await observer.ping();
    await Promise.all([assert.rejects(leaders.next(), ClosedError), observer.close()]);
    await assert.rejects(observer.ping(), ClosedError);
  });

  it("acquires sets in the order of their UTF-8 bytes", async () => {
    const names = ["set/a", "set/\uff5e", "set/\u{1f512}"];
    const orders = Array(5).fill([names, [...names, ...names].reverse()]).flat();
    await Promise.all(orders.map((order) => client.lockAll(order, ({ tokens }) => {
      assert.deepEqual([...tokens.keys()], names);
    })));
    await rival.lock(names[1], async () => {
      await assert.rejects(client.lockAll(names, { waitMs: 0 }, mustNotRun), BusyError);
      await assert.rejects(client.lockAll(names, { waitMs: 20 }, mustNotRun), TimeoutError);
      await assertFree(rival, names[0]);
    });
    for (const invalid of [[], "set/a"]) {
      await assert.rejects(client.lockAll(invalid, mustNotRun), { code: "LK-CONFIG" });
    }
  });

  it("acquires a set again after a loss, until its work has started", async () => {
    const blocker = await rival.acquire("lost/b");
    let [waits, runs] = [0, 0];
    const call = client.lockAll(["lost/b", "lost/a"], { onWait: () => waits++ }, async (leases) => {
      runs++;
      await server.loseLock("lost/a");
      await aborted(leases);
      assert.equal(leases.remainingMs(), 0);
    });
    await until(() => waits === 1);
    await server.loseLock("lost/a");
    await until(() => waits === 2);
    await Promise.all([blocker.release(), assert.rejects(call, LostError)]);
    assert.equal(runs, 1);
  });

  it("keeps the result of a set whose releases get no response, and warns", async (t) => {
    let isDown = false;
    const url = await startProxy(t, server.url, ({ forward }) => isDown ? undefined : forward());
    const warnings = [];
    const onWarning = (warning) => warnings.push(warning);
    const isolated = connect(url, { ttlMs: 3_000, connectTimeoutMs: 3_500, onWarning });
    assert.equal(await isolated.lockAll(["down/a", "down/b"], () => isDown = true), true);
    assert.match(warnings.join(), /no server confirmed the release of down/);
    isDown = false;
    await isolated.close();
  });

  it("logs an outage once, and names it in every timeout", async (t) => {
    const [url, warnings] = [await startProxy(t, "", () => undefined), []];
    const isolated = connect(url, { onWarning: (warning) => warnings.push(warning) });
    const message = new RegExp(new URL(url).host);
    for (const call of [
      (options) => isolated.keepRunning("a", options, mustNotRun),
      (options) => isolated.once("a", options, mustNotRun),
      (options) => isolated.observe("a", options).next(),
      (options) => isolated.ping(options),
    ]) {
      const signal = AbortSignal.timeout(1_500);
      await assert.rejects(call({ signal }), { name: "TimeoutError", message });
    }
    assert.deepEqual(warnings.map((warning) => message.test(warning)), [true]);
  });

  it("replays a large result concurrently without a handle", async (t) => {
    const result = await rival.once("large", () => "x".repeat(30_000));
    const replies = [];
    const replayer = connect(await startProxy(t, server.url, ({ forward }) => (
      forward().then((reply) => replies.push(reply.text) && reply))));
    const replays = Array.from({ length: 60 }, () => replayer.once("large", mustNotRun));
    assert.deepEqual(await Promise.all(replays), Array(60).fill(result));
    assert.ok(!replies.join().includes("lkh1_"));
  });
});
