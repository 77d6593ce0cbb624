// The conformance agent for the TypeScript client. See ../README.md.

import { setTimeout as sleep } from "node:timers/promises";
import { connect, LockkeeperError, RevokedError } from "lockkeeper";

const CANCELLED = new Error("the test cancelled the call");
const FAILED = new LockkeeperError("FAILED", "the test answered with `fail`");

const clients = new Map();
const holds = new Map();
const calls = new Map();

// On Linux, `hrtime` reads CLOCK_MONOTONIC.
const nanos = () => Number(process.hrtime.bigint());

function aborted(signal) {
  return new Promise((resolve) => {
    if (signal.aborted) resolve();
    else signal.addEventListener("abort", resolve);
  });
}

function takeHold(id) {
  const lease = holds.get(id);
  holds.delete(id);
  return lease;
}

async function workUntil(signal, lease, emit) {
  emit("working", { token: lease.token });
  await aborted(signal);
  emit("stopped");
}

async function reportLoss(id, lease, emit) {
  await aborted(lease.signal);
  if (lease.signal.reason instanceof RevokedError) emit("revoked");
  while (lease.remainingMs() > 0) await sleep(10);
  if (holds.has(id)) emit("lost");
}

const operations = {
  connect({ id, url, ttl_ms: ttlMs }, { emit }) {
    clients.set(id, connect(url, { ttlMs }));
    emit("ok");
  },

  async close({ target }, { emit }) {
    await clients.get(target).close();
    emit("ok");
  },

  async acquire({ id, target, lock, mode, wait, timeout_ms: timeoutMs }, { emit, signal }) {
    const [take, of] = mode.split("/").map(Number);
    const lease = await clients.get(target).acquire(lock, {
      ...(of ? { permits: { take, of } } : { mode: mode === "s" ? "shared" : "exclusive" }),
      signal,
      waitMs: wait ? timeoutMs : 0,
      onWait: () => emit("queued"),
    });
    holds.set(id, lease);
    emit("held", { token: lease.token });
    void reportLoss(id, lease, emit);
  },

  check({ target }, { emit }) {
    const [before, remainingMs] = [nanos(), holds.get(target).remainingMs()];
    emit("checked", { deadline: remainingMs > 0 ? before + Math.floor(remainingMs * 1e6) : null });
  },

  async release({ target }, { emit }) {
    await takeHold(target).release();
    emit("ok");
  },

  async run({ target }, { emit, signal }) {
    const lease = takeHold(target);
    const stop = AbortSignal.any([signal, lease.signal]);
    await workUntil(stop, lease, emit);
    await lease.release();
    throw stop.reason;
  },

  async elect({ target, lock }, { emit, signal }) {
    const work = (lease) => workUntil(lease.signal, lease, emit);
    await clients.get(target).keepRunning(lock, { signal }, work);
  },

  async once(command, call) {
    const ask = async (event, { signal, token, interrupted }) => {
      call.emit(event, { token, attempts: interrupted });
      const answered = new Promise((resolve) => (call.answer = resolve));
      const answer = await Promise.race([answered, aborted(signal)]);
      if (command.absorb && signal.aborted) return "partial";
      if (answer?.op !== "answer") throw signal.reason;
      if (answer.fail) throw FAILED;
      return answer.value;
    };
    const onInterrupted = async (lease) => {
      const result = await ask("resolve", lease);
      return result === undefined ? { outcome: "undone" } : { outcome: "completed", result };
    };
    const value = await clients.get(command.target).once(command.key, {
      signal: call.signal,
      ...("input" in command && { input: command.input }),
      ...(command.every_ms && { everyMs: command.every_ms }),
      ...(command.schedule && { schedule: { cron: command.schedule, timeZone: command.zone } }),
      ...(command.resolve && { onInterrupted }),
    }, (attempt) => ask("work", attempt));
    call.emit("result", { value });
  },

  answer: (command) => calls.get(command.target)?.answer?.(command),
  cancel: ({ target }) => calls.get(target)?.controller.abort(CANCELLED),
};

async function serve(command) {
  const { id, op } = command;
  const emit = (event, more) => console.log(JSON.stringify({ id, event, at: nanos(), ...more }));
  const controller = new AbortController();
  calls.set(id, { emit, controller, signal: controller.signal });
  try {
    await operations[op](command, calls.get(id));
  } catch (error) {
    if (error === CANCELLED) emit("cancelled");
    else if (!(error instanceof LockkeeperError)) throw error;
    else emit("error", { code: error.code, message: error.message });
  }
  calls.delete(id);
}

// Some versions of `readline` also split at U+2028, which JSON strings can contain.
let partial = "";
for await (const chunk of process.stdin.setEncoding("utf8")) {
  const lines = (partial + chunk).split("\n");
  partial = lines.pop();
  for (const line of lines) void serve(JSON.parse(line));
}
process.exit(0);
