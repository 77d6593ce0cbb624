// Waits for conditions outside the browser.
import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";

/** The longest wait for anything. It only ends a test that hangs, and CI can be very slow. */
export const PATIENCE_MS = 90_000;

/** Polls `condition` until it returns a truthy value, and returns that value. */
export async function waitFor(what, condition, timeoutMs = PATIENCE_MS) {
  const deadline = Date.now() + timeoutMs;
  for (;;) {
    const value = await condition();
    if (value) return value;
    assert.ok(Date.now() < deadline, `timed out waiting for ${what}`);
    await setTimeout(50);
  }
}
