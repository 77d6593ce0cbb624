import assert from "node:assert/strict";
import { after, describe, it, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { connect, NoResultError, UnavailableError, UnknownOutcomeError } from "lockkeeper";
import { startServer } from "lockkeeper/testing";
import { aborted, mustNotRun, startProgram, until } from "../support/common.mjs";
import { joinUrls, never, startProxy } from "../support/proxy.mjs";
import { startCluster } from "../support/servers.mjs";

const server = await startServer();
const rival = server.connect();

/** Waits until the leases have outlived the TTL that they have now. */
async function outlive(leases, ttlMs) {
  const end = performance.now() + ttlMs;
  await until(() => {
    leases.forEach((lease) => lease.throwIfLost());
    return performance.now() > end;
  });
}

describe("network faults", { concurrency: true }, () => {
  after(server.stop);

  it("a black-holed server costs neither a lock nor a queue position", async (t) => {
    let isSilent = false;
    const url = await startProxy(t, server.url, ({ forward }) => (isSilent ? never() : forward()));
    const client = connect(joinUrls(url, server.url), { ttlMs: 8_000 });
    const lease = await client.acquire("hole");
    const first = client.lock("hole", { onWait: () => (isSilent = true) }, (it) => it.token);
    await until(() => isSilent);
    const second = rival.lock("hole", (it) => it.token);
    await outlive([lease], 10_000);
    await lease.release();
    assert.ok(await first < await second);
  });

  it("calls that are cancelled early still cause a failover", async (t) => {
    const client = connect(joinUrls(await startProxy(t, server.url, never), server.url));
    const call = () => client.lock("hasty", { signal: AbortSignal.timeout(500) }, () => 7);
    assert.equal(await until(() => call().catch(() => false), 10_000), 7);
  });

  it("a job stays renewed while its outcome is delayed beyond the TTL", async (t) => {
    let endedAt;
    const url = await startProxy(t, server.url, ({ route, forward }) =>
      (route === "once/end" && performance.now() < endedAt + 5_000 ? undefined : forward()));
    await connect(url, { ttlMs: 3_000 }).once("delayed", () => (endedAt = performance.now()));
    assert.equal(await rival.once("delayed", mustNotRun), endedAt);
  });

  it("a job completes although every response takes 3 s", async (t) => {
    const url = await startProxy(t, server.url, async (it) => sleep(3_000, await it.forward()));
    assert.equal(await connect(url).once("slow", { waitMs: 1 }, () => sleep(10_000, 7)), 7);
  });

  it("calls fail if no server has ever responded", { timeout: 20_000 }, async (t) => {
    const client = connect(await startProxy(t, server.url, never));
    const limits = [...Array(40).fill(undefined), 0, 100];
    await Promise.all(limits.map((waitMs) =>
      assert.rejects(client.acquire("silent", { waitMs }), UnavailableError)));
  });

  it("a job runs after its first handle has expired with a recorded start", async (t) => {
    let first;
    const url = await startProxy(t, server.url, async ({ body, forward }) => {
      if (first || !body.handle) return forward();
      first = await forward();
      await server.loseLock("replaced");
    });
    assert.equal(await connect(url).once("replaced", () => 7), 7);
  });

  it("an unconfirmed outcome is recorded after the outage", async (t) => {
    let isDown = false;
    const url = await startProxy(t, server.url, ({ forward }) => (isDown ? undefined : forward()));
    const call = connect(url, { connectTimeoutMs: 1_000 }).once("late", () => (isDown = true));
    await assert.rejects(call, UnknownOutcomeError);
    isDown = false;
    assert.equal(await rival.once("late", mustNotRun), true);
  });

  it("a job completes although a proxy rejects its result", async (t) => {
    const limit = ({ body, forward }) => (body.result ? { status: 413 } : forward());
    const client = connect(await startProxy(t, server.url, limit));
    await assert.rejects(client.once("large", () => 7), NoResultError);
    await assert.rejects(rival.once("large", mustNotRun), NoResultError);
  });

  it("a leader stops during an outage, and is elected again", async (t) => {
    let [isDown, terms] = [false, 0];
    const url = await startProxy(t, server.url, ({ forward }) => (isDown ? undefined : forward()));
    const onWarning = (warning) => (isDown &&= !warning.includes("retrying"));
    const client = connect(url, { ttlMs: 3_000, connectTimeoutMs: 500, onWarning });
    await client.keepRunning("leader", (lease) => (isDown = ++terms === 1) && aborted(lease));
    assert.equal(terms, 2);
  });

  it("a killed waiter behind a proxy delays the queue by 10 s, and starts no job", async (t) => {
    const blocker = await rival.acquire("killed");
    let polledAt;
    const url = await startProxy(t, server.url, ({ body, forward }) => {
      if (body.wait_ms > 1) polledAt = performance.now();
      return forward();
    });
    const waiter = startProgram(t, url, 'await connect({ ttlMs: 18e5 }).once("killed", () => 1)');
    await until(() => polledAt && performance.now() > polledAt + 1_000);
    waiter.kill("SIGKILL");
    await waiter.exited;
    await blocker.release();
    assert.equal(await rival.once("killed", { waitMs: 10_000 }, () => 2), 2);
  });
});

test("one client keeps 1,000 locks through a leader crash", async (t) => {
  const servers = await startCluster(t, 3);
  const leader = await until(async () => {
    const cluster = await (await fetch(`http://${servers[0].address}/api/v1/cluster`)).json();
    return servers[cluster.leader - 1];
  });
  const client = connect(joinUrls(...new Set([leader, ...servers].map(({ url }) => url))));
  t.after(() => client.close());
  const names = Array.from({ length: 1_000 }, (_, index) => `many/${index}`);
  const leases = await Promise.all(names.map((name) => client.acquire(name)));
  leader.kill("SIGKILL");
  await outlive(leases, 15_000);
  await assert.doesNotReject(Promise.all(leases.map((lease) => lease.release())));
});
