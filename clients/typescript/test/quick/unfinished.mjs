import assert from "node:assert/strict";
import { Readable } from "node:stream";
import { after, describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { InterruptedError, NoResultError } from "lockkeeper";
import { startServer } from "lockkeeper/testing";
import { assertFree, mustNotRun } from "../support/common.mjs";

const server = await startServer();
const [client, rival] = [server.connect(), server.connect()];
const failure = new Error("declined");
const CALLS = Object.entries({
  lock: (name, work) => client.lock(name, work),
  lockAll: (name, work) => client.lockAll([name, `${name}/other`], work),
  keepRunning: (name, work) => client.keepRunning(name, work),
  once: (name, work) => client.once(name, work),
});

function* rows() { yield mustNotRun(); }
async function* pages() { yield mustNotRun(); }

describe("unfinished work", { concurrency: true }, () => {
  after(server.stop);

  it("in a generator function is rejected before the request", async () => {
    for (const work of [rows, pages, pages.bind(null)]) {
      for (const [, call] of CALLS) await assert.rejects(call("a", work), { code: "LK-CONFIG" });
      await assert.rejects(client.once("a", { onInterrupted: work }, mustNotRun), /generator/);
    }
    assert.equal(await client.once("a", () => 7), 7);
  });

  it("in a lazy result fails the call, and interrupts a job", async () => {
    const works = [
      () => rows(), async () => pages(), () => [1].values().map(mustNotRun),
      () => ({ rows: [rows()] }), () => Readable.from(pages()), () => [{ then: mustNotRun }],
    ];
    for (const [index, work] of works.entries()) {
      for (const [kind, call] of CALLS) {
        await assert.rejects(call(`lazy/${kind}/${index}`, work), { code: "LK-USAGE" });
      }
      await assertFree(rival, `lazy/lock/${index}`);
      await assert.rejects(client.once(`lazy/once/${index}`, mustNotRun), InterruptedError);
    }
  });

  it("in returned promises keeps the lock until all have settled", async () => {
    for (const [kind, call] of CALLS) {
      const held = [];
      const step = async (lease, ms) => {
        await sleep(ms);
        held.push(lease.remainingMs() > 0 && !lease.signal.aborted);
      };
      const work = (lease) => [10, 50].map(async (ms) => {
        await step(lease, ms);
        return { more: new Map([[1, step(lease, ms)]]) };
      });
      const done = call(`promises/${kind}`, work);
      await (kind === "once" ? assert.rejects(done, NoResultError) : done);
      assert.deepEqual(held, [true, true, true, true], kind);
    }
    await assert.rejects(client.once("promises/once", mustNotRun), NoResultError);
  });

  it("in a rejected promise fails the call after the other promises", async () => {
    for (const [kind, call] of CALLS) {
      let isHeld;
      const work = (lease) => [
        Promise.reject(failure), sleep(50).then(() => (isHeld = lease.remainingMs() > 0)),
      ];
      await assert.rejects(call(`rejected/${kind}`, work), (error) => error === failure);
      assert.ok(isHeld, kind);
    }
    await assert.rejects(client.once("rejected/once", mustNotRun), InterruptedError);
  });

  it("is not assumed of other results", async () => {
    const connection = new (class { closed = new Promise(() => {}); })();
    const result = { connection, keys: new Map().keys(), get lazy() { return mustNotRun(); } };
    result.self = result;
    assert.ok(await client.lock("finished", () => result) === result);
  });
});
