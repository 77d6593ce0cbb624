import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { after, describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { inspect } from "node:util";
import { BusyError, ClosedError, LostError, RevokedError, TimeoutError } from "lockkeeper";
import { startServer } from "lockkeeper/testing";
import { aborted, assertFree, mustNotRun, startProgram, until } from "../support/common.mjs";

const server = await startServer();
const [client, rival] = [server.connect({ onWarning() {} }), server.connect()];

describe("locks", { concurrency: true }, () => {
  after(server.stop);

  it("exclude each other, and leave no listeners on a shared signal", async () => {
    const { signal } = new AbortController();
    let counter = 0;
    const increment = async () => (counter = await sleep(1, counter + 1));
    const calls = Array.from({ length: 20 }, () => client.lock("counter", { signal }, increment));
    assert.equal(getEventListeners(signal, "abort").length, 1);
    await Promise.all(calls);
    assert.deepEqual([counter, getEventListeners(signal, "abort")], [20, []]);
  });

  it("report a busy lock, a timeout and the queue position", async () => {
    const [lease, positions] = [await rival.acquire("busy"), []];
    assert.equal(await client.tryAcquire("busy"), undefined);
    await assert.rejects(client.lock("busy", { waitMs: 0 }, mustNotRun), BusyError);
    const onWait = (position) => positions.push(position);
    await assert.rejects(client.lock("busy", { waitMs: 1, onWait }, mustNotRun), TimeoutError);
    assert.deepEqual(positions, [1]);
    await lease.release();
    await lease[Symbol.asyncDispose]();
    assert.throws(lease.throwIfLost, /has been released/);
    await assertFree(client, "busy");
  });

  it("can be shared, or limited by permits", async () => {
    const leases = [
      await client.acquire("read", { mode: "shared" }),
      await rival.tryAcquire("read", { mode: "shared" }),
      await client.acquire("pool", { permits: { take: 2, of: 3 } }),
      await rival.tryAcquire("pool", { permits: 3 }),
    ];
    assert.equal(await rival.tryAcquire("read"), undefined);
    assert.equal(await rival.tryAcquire("pool", { permits: 3 }), undefined);
    await Promise.all(leases.map((lease) => lease.release()));
  });

  it("are released when the work throws any value", async () => {
    for (const thrown of [new TypeError("bug"), "text", undefined]) {
      await assert.rejects(client.lock("throw", () => { throw thrown; }), (it) => it === thrown);
      await assertFree(rival, "throw");
    }
  });

  it("reject a nested call that would deadlock", async () => {
    const nest = (outer, inner) => client.lock("n", outer, () => client.lock("n", inner, () => 7));
    const [shared, pool] = [{ mode: "shared" }, { permits: 2 }];
    for (const pair of [[{}, {}], [shared, shared], [pool, shared], [shared, pool]]) {
      await assert.rejects(nest(...pair), { code: "LK-USAGE", message: /set waitMs/ });
    }
    assert.equal(await nest(pool, pool), 7);
    let queued;
    const queue = () => (queued = client.acquire("n", { waitMs: Infinity }));
    await client.lock("n", () => void queue());
    await (await queued).release();
    for (const call of [client.lock, (name, work) => client.lockAll([name, "o"], work)]) {
      await assert.rejects(call.call(client, "n", () => [queue()]), /instead of returning it/);
    }
  });

  it("report a loss, whether or not a renewal has noticed it", async () => {
    await assert.rejects(client.lock("unnoticed", () => server.loseLock("unnoticed")), LostError);
    const lease = await client.acquire("noticed");
    await server.loseLock("noticed");
    await until(() => lease.signal.reason instanceof LostError);
    await assert.rejects(lease[Symbol.asyncDispose](), LostError);
    await assert.rejects(lease.release(), LostError);
  });

  it("stay held during close until they are released", async () => {
    const closing = server.connect({ ttlMs: 60_000, onWarning: assert.fail });
    const lease = await closing.acquire("close/released");
    const closed = closing.close().then(() => "closed");
    assert.ok(lease.signal.reason instanceof ClosedError);
    assert.equal(await rival.tryAcquire("close/released"), undefined);
    assert.equal(await Promise.race([closed, "waiting"]), "waiting");
    await Promise.all([lease.release(), closed]);
    await assertFree(rival, "close/released");
  });

  it("stay renewed under a callback after close, and otherwise expire", async () => {
    const warnings = [];
    const closing = server.connect({ ttlMs: 2_000, onWarning: (it) => warnings.push(it) });
    const bare = await closing.acquire("close/bare");
    const waiter = assert.rejects(closing.acquire("close/bare"), ClosedError);
    await closing.lock("close/work", async (lease) => {
      await closing.close();
      assert.ok([lease, bare].every(({ signal }) => signal.reason instanceof ClosedError));
      assert.throws(bare.throwIfLost, /closed before its release/);
      assert.match(warnings.join(), /close\/bare.*release every lock/);
      const deadline = performance.now() + lease.remainingMs();
      await until(() => performance.now() + lease.remainingMs() > deadline + 500);
      assert.equal(await rival.tryAcquire("close/work"), undefined);
    });
    await Promise.all([waiter, assertFree(rival, "close/bare"), assertFree(rival, "close/work")]);
  });

  it("elect a revoked leader again", async () => {
    let reason, revocation;
    const result = await client.keepRunning("leader", async (lease) => {
      if (reason) return "second term";
      revocation = server.run("unlock", "--if-token", String(lease.token), "--yes", "leader");
      await aborted(lease);
      reason = lease.signal.reason;
    });
    await revocation;
    assert.ok(reason instanceof RevokedError);
    assert.equal(result, "second term");
  });

  it("do not print their handles", async () => {
    const lease = await client.acquire("print");
    assert.doesNotMatch(inspect([client, lease], { depth: null, showHidden: true }), /lkh1_/);
    await lease.release();
  });

  it("keep the process alive only while a call waits or work runs", async (t) => {
    const lease = await rival.acquire("alive");
    const program = startProgram(t, server.url, `
      const client = connect();
      await client.acquire("alive", { onWait: console.log });
      await client.lock("alive/work", () => new Promise((done) => setTimeout(done, 50).unref()));
      console.log("done");`);
    await until(() => program.output);
    await lease.release();
    assert.deepEqual([await program.exited, program.output], [[0, null], "1\ndone\n"]);
  });
});
