// Event loops that are blocked before a call's work has started.

import assert from "node:assert/strict";
import { after, describe, it } from "node:test";
import { startServer } from "lockkeeper/testing";
import { assertSucceeds, PRELUDE } from "../support/blocking.mjs";
import { CALLS } from "../support/calls.mjs";
import { startProgram, until } from "../support/common.mjs";
import { startProxy } from "../support/proxy.mjs";

const server = await startServer();
const rival = server.connect();
const launch = (t, source, url = server.url) => startProgram(t, url, PRELUDE + source);

describe("a client", { concurrency: 4 }, () => {
  after(server.stop);

  it("lets calls progress between blocks that outlast an unused connection", (t) => {
    return assertSucceeds(launch(t, `const busy = connect();
      let pending = Object.keys(CALLS).length;
      for (const [kind, call] of Object.entries(CALLS)) {
        void call(busy, "busy/" + kind, {}, () => 1).then(() => pending--);
      }
      for (let turns = 0; pending > 0; turns++) {
        assert.ok(turns < 10, "the calls make no progress");
        block(6000);
        await new Promise(setImmediate);
      }`));
  });

  for (const [kind, call] of Object.entries(CALLS)) {
    /** Blocks a program for 2 TTLs between the grant and its response. */
    async function blockAtGrant(t, name, { before = "", after = "", meanwhile }) {
      if (kind === "resolver") await assert.rejects(rival.once(name, assert.fail));
      const handles = new Set();
      let isGranted = false;
      const url = await startProxy(t, server.url, async ({ body, forward }) => {
        // A slow `open` is sent twice, so only the handles that are used count.
        if (body.handle && body.name) handles.add(body.handle);
        const reply = await forward();
        const isGrant = body.handle && body.name && (kind !== "resolver" || body.resolution);
        if (isGranted || !isGrant) return reply;
        isGranted = program.kill("SIGUSR2");
        await until(() => program.output);
        await meanwhile?.();
        return reply;
      });
      const program = launch(t, `const stop = new AbortController();
        process.once("SIGUSR2", async () => {
          ${before}
          console.log("blocked");
          block(4000);
          ${after}
        });
        await CALLS.${kind}(client, "${name}", { signal: stop.signal }, ({ signal }) => {
          console.log(signal.aborted ? "aborted" : "ran");
          return 1;
        }).catch((error) => assert.equal(error, stop.signal.reason));`, url);
      assert.deepEqual(await program.exited, [0, null], program.output);
      return { handles: handles.size, output: program.output };
    }

    it(`keeps a grant that the event loop has not read: ${kind}`, async (t) => {
      assert.deepEqual(await blockAtGrant(t, `unread/${kind}`, {}),
        { handles: 1, output: "blocked\nran\n" });
    });

    it(`leaves nothing of a call that is cancelled around a block: ${kind}`, async (t) => {
      // In the first case, the release is pending when the block starts.
      const before = "stop.abort(); for (let i = 0; i < 100; i++) await null;";
      const timeout = { before: "setTimeout(() => stop.abort(), 3000);" };
      const cases = [{ before }, { after: "stop.abort();" }, timeout];
      await Promise.all(cases.map(async (code, index) => {
        const name = `cancelled/${kind}/${index}`;
        assert.equal((await blockAtGrant(t, name, code)).output, "blocked\n");
        const isJob = kind === "once" || kind === "resolver";
        assert.equal(await (isJob ? CALLS.once : call)(rival, name, {}, () => 2), 2);
      }));
    });

    it(`does not use an unread grant that has been lost: ${kind}`, async (t) => {
      const name = `stale/${kind}`;
      const result = await blockAtGrant(t, name, { meanwhile: () => server.loseLock(name) });
      assert.deepEqual(result, { handles: 2, output: "blocked\nran\n" });
    });
  }

  it("does not mistake a renewal before the grant for a loss", async (t) => {
    let renewal;
    const url = await startProxy(t, server.url, async ({ route, forward }) => {
      if (route === "acquire") await until(() => renewal);
      const reply = await forward();
      if (route !== "renew" || renewal) return reply;
      renewal = reply.text;
      return until(() => program.output).then(() => reply);
    });
    const program = launch(t, `await connect().lock("early", async (lease) => {
      console.log("working");
      const deadline = performance.now() + lease.remainingMs();
      while (performance.now() + lease.remainingMs() < deadline + 500) {
        await sleep(20, undefined, { signal: lease.signal });
      }
    });`, url);
    await assertSucceeds(program, /^working\n$/);
    assert.match(renewal, /LK-LOST/);
  });
});
