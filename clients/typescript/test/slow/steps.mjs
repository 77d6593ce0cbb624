// Injects each fault at each request of each kind of call.

import assert from "node:assert/strict";
import { after, describe, it } from "node:test";
import { connect } from "lockkeeper";
import { startServer } from "lockkeeper/testing";
import { CALLS } from "../support/calls.mjs";
import { assertFree } from "../support/common.mjs";
import { never, startProxy } from "../support/proxy.mjs";

const server = await startServer();
const rival = server.connect();
const CANCELLED = new Error("cancelled");

const FAULTS = {
  "a lost request": () => undefined,
  "a lost response": async ({ forward }) => void await forward(),
  "a gateway timeout": ({ forward }) => forward().then(() => ({ status: 504, text: "<html>" })),
  "cancellation before a late request": ({ forward, cancel, late }) => {
    cancel();
    late.push(forward);
  },
  "cancellation with a response": ({ forward, cancel }) => forward().finally(cancel),
  "cancellation without a response": ({ forward, cancel }) => forward().then(cancel).then(never),
};

/** Returns whether the call had as many requests as `step`. */
async function check(t, kind, fault, isQueued, step) {
  const name = crypto.randomUUID();
  if (kind === "resolver") await assert.rejects(rival.once(name, assert.fail));
  const permits = kind === "semaphore" ? 1 : undefined;
  const blocker = isQueued ? await rival.acquire(name, { permits }) : undefined;
  const [controller, late] = [new AbortController(), []];
  const cancel = () => controller.abort(CANCELLED);
  let [requests, runs] = [0, 0];
  const url = await startProxy(t, server.url, ({ forward, body }) => {
    if (body.wait_ms > 1) setTimeout(blocker.release, 20);
    return ++requests === step ? FAULTS[fault]({ forward, cancel, late }) : forward();
  });
  // No expiry can hide a leaked lock.
  const client = connect(url, { ttlMs: 600_000 });
  await CALLS[kind](client, name, { signal: controller.signal }, () => ++runs).then(
    (result) => assert.deepEqual([result, runs], [1, 1]),
    (error) => assert.equal(error, CANCELLED));
  await Promise.all([client.close(), blocker?.release()]);
  await late[0]?.();
  await assertFree(rival, name);
  if (kind === "once" || kind === "resolver") {
    assert.equal(await CALLS[kind](rival, name, {}, () => ++runs), 1, `step ${step}`);
  }
  return requests >= step;
}

describe("no lock leaks, and a job runs once", { concurrency: 6 }, () => {
  after(server.stop);
  for (const fault of Object.keys(FAULTS)) {
    for (const kind of Object.keys(CALLS)) {
      it(`${kind}: ${fault}`, async (t) => {
        for (const isQueued of [false, true]) {
          let step = 1;
          while (await check(t, kind, fault, isQueued, step)) step++;
          assert.ok(step > 3);
        }
      });
    }
  }
});
