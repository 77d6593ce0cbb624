import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

export const aborted = ({ signal }) => signal.aborted || once(signal, "abort");
export const mustNotRun = () => assert.fail("the work must not run");

/** Polls until `condition` returns a truthy value, and returns that value. */
export async function until(condition, limitMs = 30_000) {
  const deadline = performance.now() + limitMs;
  for (;;) {
    const value = await condition();
    if (value) return value;
    assert.ok(performance.now() < deadline, `timed out waiting for ${condition}`);
    await sleep(20);
  }
}

/** Asserts that a lock becomes free well before a default TTL could expire. */
export async function assertFree(client, name) {
  assert.ok(await client.lock(name, { waitMs: 4_000 }, (lease) => lease.token));
}

export function temporaryDirectory() {
  const directory = mkdtempSync(join(tmpdir(), "lockkeeper-"));
  process.once("exit", () => rmSync(directory, { recursive: true, force: true }));
  return directory;
}

/** Starts a process that is killed when the test ends. */
export function start(t, command, args, options) {
  const child = spawn(command, args, options);
  const started = { output: "", exited: once(child, "close"), kill: (name) => child.kill(name) };
  for (const pipe of [child.stdout, child.stderr]) pipe.on("data", (it) => (started.output += it));
  t.after(() => child.kill("SIGKILL") && started.exited);
  return started;
}

export function startProgram(t, url, source, flags = [], variables = {}) {
  const program = `import { connect } from "lockkeeper"; ${source}`;
  return start(t, process.execPath, [...flags, "--input-type=module", "--eval", program],
    { env: { ...process.env, ...variables, LOCKKEEPER_URL: url } });
}
