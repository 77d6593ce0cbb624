import assert from "node:assert/strict";
import { after, describe, it } from "node:test";
import { ConfigError, InterruptedError, NoResultError, PausedError } from "lockkeeper";
import { startServer } from "lockkeeper/testing";
import { mustNotRun } from "../support/common.mjs";

const server = await startServer();
const warnings = [];
const client = server.connect({ onWarning: (warning) => warnings.push(warning) });
const failure = new Error("declined");
const isFailure = (error) => error === failure;
const fail = () => Promise.reject(failure);
const cycle = {};
cycle.self = cycle;
const UNSTORABLE = [
  1n, NaN, new Map([[1, 2]]), { nested: new Set() }, [Promise.resolve()], new Date(NaN), "\ud800",
  new (class {})(), fail, cycle, JSON.rawJSON("9007199254740993"), JSON.rawJSON("1e999"),
];

describe("jobs", { concurrency: true }, () => {
  after(server.stop);

  it("return the same value to the first call and to a replay", async () => {
    const cases = [
      [undefined, null], [0, 0], [-0, 0], [[new Date(0)], ["1970-01-01T00:00:00.000Z"]],
      [{ omitted: undefined, items: [undefined] }, { items: [null] }],
    ];
    for (const [index, [value, stored]] of cases.entries()) {
      assert.deepEqual(await client.once(`same/${index}`, () => value), stored);
      assert.deepEqual(await client.once(`same/${index}`, mustNotRun), stored);
    }
  });

  it("complete although their result cannot be stored", async () => {
    for (const [index, result] of [...UNSTORABLE, "é".repeat(16_384)].entries()) {
      const key = `unstorable/${index}`;
      await assert.rejects(client.once(key, () => result), { code: "LK-NO-RESULT", result });
      await assert.rejects(client.once(key, mustNotRun), NoResultError);
    }
  });

  it("reject inputs that JSON cannot represent", async () => {
    for (const input of [...UNSTORABLE, undefined]) {
      await assert.rejects(client.once("invalid", { input }, mustNotRun), ConfigError);
    }
  });

  it("reject class instances whose private state would be lost", async () => {
    class Payment {
      currency = "EUR";
      #cents = 1999;
      amount() { return this.#cents; }
    }
    class Receipt extends Payment {
      get cents() { return this.amount(); }
    }
    for (const input of [new Payment(), { nested: [new (class extends Receipt {})()] }]) {
      await assert.rejects(client.once("private", { input }, mustNotRun),
        { code: "LK-CONFIG", message: /without toJSON/ });
    }
    await assert.rejects(client.once("private", () => new Receipt()),
      { code: "LK-NO-RESULT", message: /getter cents/ });
    await assert.rejects(client.once("private", mustNotRun), NoResultError);
    assert.deepEqual(await client.once("methods", () => new Payment()), { currency: "EUR" });
  });

  it("accept classes that have toJSON or only fields", async () => {
    class Money {
      #cents = 1999;
      get cents() { return this.#cents; }
      toJSON() { return { cents: this.cents }; }
    }
    class Order {
      total = new Money();
    }
    const stored = { total: { cents: 1999 } };
    assert.deepEqual(await client.once("class", { input: new Order() }, () => new Order()), stored);
    assert.deepEqual(await client.once("class", { input: stored }, mustNotRun), stored);
  });

  it("accept an input of at most 56 KiB", async () => {
    const input = "é".repeat(28 * 1024 - 1);
    assert.equal(await client.once("big", { input }, () => 7), 7);
    await assert.rejects(client.once("big", { input: `${input}x` }, mustNotRun),
      { code: "LK-CONFIG", message: /input of job big .* limit is 57344; pass a hash/ });
  });

  it("compare the input as it was at the call", async () => {
    const input = { a: 1, b: 2 };
    const first = client.once("input", { input }, () => 7);
    input.a = 3;
    await first;
    assert.equal(await client.once("input", { input: { b: 2, a: 1 } }, mustNotRun), 7);
    await assert.rejects(client.once("input", { input }, mustNotRun), { code: "LK-OTHER-INPUT" });
  });

  it("stay interrupted until a resolver succeeds", async () => {
    const resolve = (onInterrupted, work = mustNotRun) => client.once("a", { onInterrupted }, work);
    await assert.rejects(client.once("a", fail), isFailure);
    await assert.rejects(resolve(fail), isFailure);
    await assert.rejects(resolve(() => {}), ConfigError);
    await assert.rejects(resolve(() => ({ outcome: "completed", result: 1n })), NoResultError);
    await assert.rejects(client.once("a", mustNotRun), InterruptedError);
    await assert.rejects(resolve(() => ({ outcome: "undone" }), fail), isFailure);
    const count = ({ interrupted }) => ({ outcome: "completed", result: interrupted.length });
    assert.equal(await resolve(count), 1);
    assert.equal(await client.once("a", mustNotRun), 1);
  });

  it("run again after an attempt without an effect, or on request", async () => {
    await assert.rejects(client.once("b", (run) => { throw run.noEffect(failure); }), isFailure);
    await assert.rejects(client.once("b", fail), isFailure);
    assert.equal(await client.once("b", { again: true }, () => 7), 7);
  });

  it("report the scheduled time, and warn about a call at another time", async () => {
    const due = new Date((Math.floor(Date.now() / 3_600_000) - 3) * 3_600_000);
    const schedule = { cron: `0 ${due.getUTCHours()} * * *`, timeZone: "UTC" };
    for (const work of [(attempt) => attempt.scheduledAt, mustNotRun]) {
      assert.equal(await client.once("nightly", { schedule }, work), due.toISOString());
    }
    assert.notDeepEqual(warnings, []);
  });

  it("refuse a late call that is nearer to the next scheduled time", async () => {
    const HOUR = 3_600_000;
    const calls = [[11, 0, false], [13, 0, true], [23, 22, true], [23, 23, false]];
    for (const [late, delay, isRefused] of calls) {
      const due = new Date(Date.now() - late * HOUR);
      const daily = { cron: `${due.getUTCMinutes()} ${due.getUTCHours()} * * *`, timeZone: "UTC" };
      const call = (hours, work) => client.once(`late/${late}/${delay}`, {
        schedule: { ...daily, startDelayMs: hours * HOUR },
      }, work);
      const check = async (result) => isRefused
        ? assert.rejects(result, { code: "LK-LATE-CALL", message: /UTC.*once retry/ })
        : assert.equal(await result, 1);

      await check(call(delay, isRefused ? mustNotRun : () => 1));
      assert.equal(await call(23, () => 1), 1);
      await check(call(delay, mustNotRun));
    }
  });

  it("run nothing while they are paused", async () => {
    const schedule = { cron: "* * * * *", timeZone: "UTC" };
    const until = new Date(Date.now() + 3_600_000).toISOString();
    await server.run("once", "set-schedule", "paused", "--schedule", schedule.cron, "--tz", "UTC");
    await server.run("once", "pause", "paused", "--until", until);

    await assert.rejects(client.once("paused", { schedule }, mustNotRun), PausedError);
    await client.lock("paused", { waitMs: 0 }, () => {});
  });

  it("declare that a later run repairs earlier times", async () => {
    const startDelayMs = 31 * 86_400_000;
    const schedule = { cron: "30 0 3 L * *", timeZone: "UTC", startDelayMs, selfRepairing: true };
    assert.match(await client.once("refresh", { schedule }, (run) => run.scheduledAt), /03:00:30/);
    assert.match(await server.run("once", "show", "refresh"), /self-repairing/);
  });
});
