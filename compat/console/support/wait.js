// Waits for conditions outside the browser.
import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";

/** Polls `condition` until it returns a truthy value, and returns that value. */
export async function waitFor(what, condition, timeoutMs = 20_000) {
  const deadline = Date.now() + timeoutMs;
  for (;;) {
    const value = await condition();
    if (value) return value;
    assert.ok(Date.now() < deadline, `timed out waiting for ${what}`);
    await setTimeout(50);
  }
}
