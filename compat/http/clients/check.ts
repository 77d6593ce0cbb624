// Uses the client of OpenAPI Generator's "typescript-fetch".
import { deepEqual, equal, ok, rejects } from "node:assert/strict";
import { Acquire, Configuration, DefaultApi, LocksAndJobsApi, ResponseError } from "./index";

const configuration = new Configuration({ basePath: process.env.API });
const api = new LocksAndJobsApi(configuration);
const views = new DefaultApi(configuration);
const name = "typescript";
const ttlMs = 60_000;
const open = () => api.open({ open: {} });

async function lock(options: Partial<Acquire>, kind: string) {
  const handle = await open();
  const { token } = await api.acquire({ acquire: { ...handle, name, ttlMs, ...options } });
  ok(token > 2 ** 32);
  equal((await api.renew({ handle })).token, token);
  const { results } = await api.batch({ batch: { calls: [{ route: "renew", body: handle }] } });
  equal(results[0].status, 200);
  equal((await views.getLock({ name })).holders[0].mode.kind, kind);
  ok((await api.release({ release: handle })).wasHeld);
}

async function begin(input?: unknown) {
  const { handle } = await open();
  return { handle, ...(await api.onceBegin({ beginJob: { handle, name, ttlMs, input } })) };
}

async function job() {
  const { handle, token, run, hasResult } = await begin({ cents: 1999 });
  ok(run && !hasResult);
  await api.onceEnd({ endJob: { handle, name, token, outcome: "completed", result: "receipt" } });
  for (const replay of [await begin({ cents: 1999 }), await begin()]) {
    deepEqual([replay.run, replay.hasResult, replay.result], [false, true, "receipt"]);
  }
  await rejects(begin("other"), (error: ResponseError) => error.response.status === 409);
}

async function main() {
  await lock({}, "exclusive");
  await lock({ mode: "shared" }, "shared");
  await lock({ permits: { take: 1, of: 2 } }, "permits");
  await job();
  equal((await views.getCluster()).members.length, 1);
  console.log("done");
}

void main();
