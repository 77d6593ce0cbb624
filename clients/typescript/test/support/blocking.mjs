// Programs that block their event loop.

import assert from "node:assert/strict";

export const PRELUDE = `import assert from "node:assert/strict";
  import { setTimeout as sleep } from "node:timers/promises";
  import { CALLS } from "./test/support/calls.mjs";
  const block = (ms) => void Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
  const [client, workers] = [connect({ ttlMs: 2000 }), []];
  process.on("worker", (worker) => workers.push(worker));`;

export async function assertSucceeds(program, output = /^$/) {
  assert.deepEqual(await program.exited, [0, null], program.output);
  assert.match(program.output, output);
}
