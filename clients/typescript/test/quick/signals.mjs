// The signal of a lease at the end of its hold.

import assert from "node:assert/strict";
import { after, describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "lockkeeper";
import { startServer } from "lockkeeper/testing";
import { CALLS } from "../support/calls.mjs";
import { mustNotRun } from "../support/common.mjs";
import { startProxy } from "../support/proxy.mjs";

const server = await startServer();
const rival = server.connect();
const failure = new Error("failed");

const ENDINGS = {
  return: (task) => Promise.race([task, { outcome: "completed", result: 7 }]),
  throw: (task) => Promise.all([task, Promise.reject(failure)]),
};
const resolving = (client, key, _, onInterrupted) =>
  client.once(key, { onInterrupted }, mustNotRun);

describe("a lease's signal", { concurrency: true }, () => {
  after(server.stop);

  for (const [kind, call] of Object.entries({ ...CALLS, resolving })) {
    it(`is aborted before the release, and reports no loss: ${kind}`, async (t) => {
      let signal, reasons;
      const client = connect(await startProxy(t, server.url, ({ route, forward }) => {
        if (signal && route !== "renew") reasons.add(signal.reason?.name);
        return forward();
      }));
      for (const [ending, end] of Object.entries(ENDINGS)) {
        const name = `${kind}/${ending}`;
        [signal, reasons] = [undefined, new Set()];
        if (kind.startsWith("resolv")) await assert.rejects(rival.once(name, assert.fail));
        const error = await call(client, name, {}, (lease) => {
          ({ signal } = lease);
          assert.equal(signal.aborted, false);
          return end(sleep(60_000, undefined, { signal, ref: false }));
        }).then(() => undefined, (thrown) => thrown);
        assert.equal(error, ending === "throw" ? failure : undefined);
        if (ending === "throw") await client.close();
        assert.deepEqual([...reasons], ["AbortError"]);
      }
    });
  }

  it("can have a listener that releases the lock", async (t) => {
    let [releases, inner] = [0];
    const client = connect(await startProxy(t, server.url, ({ route, body, forward }) => {
      if (route === "release") releases += body.calls?.length ?? 1;
      return forward();
    }));
    const lease = await client.acquire("listener");
    lease.signal.onabort = () => (inner = lease.release());
    await Promise.all([lease.release(), inner]);
    assert.deepEqual([releases, inner instanceof Promise], [1, true]);
  });
});
