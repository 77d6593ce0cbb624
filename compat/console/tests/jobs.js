// The Jobs page shows what became of each night, and a job's page shows its runs and its output.
import assert from "node:assert/strict";
import { rename, writeFile } from "node:fs/promises";
import { test } from "node:test";
import { PHONE, checkPage, follow, sees, signedIn } from "../support/browser.js";
import { Server } from "../support/server.js";

/** Returns the variables that give processes a shared wall clock, and a function that sets it. */
async function fakeClock() {
  const file = `${process.env.TMPDIR}/clock`;
  const set = async (time) => {
    const offset = Math.round((Date.parse(`2036-01-${time}Z`) - Date.now()) / 1000);
    await writeFile(`${file}.new`, `+${offset}\n`);
    await rename(`${file}.new`, file);
  };
  await set("01T12:00");
  const env = { LD_PRELOAD: "/usr/$LIB/faketime/libfaketimeMT.so.1", FAKETIME_NO_CACHE: "1",
    FAKETIME_TIMESTAMP_FILE: file, DONT_FAKE_MONOTONIC: "1" };
  return { env, set };
}

test("each night of a job is completed, failed or missed", async (t) => {
  const clock = await fakeClock();
  const server = await Server.start(t, [], clock.env);
  const nightly = ["--schedule", "0 3 * * *", "--tz", "UTC"];
  const run = (key, script) => server.run("once", key, ...nightly, "--", "sh", "-c", script);
  await server.run("once", "set-schedule", "never-starts", ...nightly);
  const nights = [["02", "sleep 0.1"], ["03", "exit 3"], ["05", "sleep 0.2; seq 17"]];
  for (const [day, script] of nights) {
    await clock.set(`${day}T03:00`);
    await run("billing", script).catch(() => {});
    await run("backup", "true");
  }
  await clock.set("05T09:00");
  await server.run("once", "backup", ...nightly, "--at", "2036-01-04 03:00", "--", "true");

  const page = await signedIn(t, server, "jobs", { user: "viewer" });
  const states = (key) => page.locator("#jobs tr", { hasText: key }).locator("td .times li")
    .evaluateAll((cells) => cells.map((cell) => cell.className).join(" "));
  assert.equal(await states("billing"), "completed failed missed completed");
  assert.equal(await states("backup"), "completed completed completed completed");
  assert.equal(await states("never-starts"), "missed missed missed missed");
  await sees(page, "#jobs", "registered, overdue");
  await checkPage(page, "nights");
  await checkPage(await signedIn(t, server, "jobs", PHONE), "nights");

  await follow(page, "link", "billing");
  await sees(page, "#runs", "failed (exit code 3)");
  assert.equal(await page.locator("#durations rect:not(.ground)").count(), 3);
  await sees(page, "main", "The output is withheld");

  const operator = await signedIn(t, server, "lock?name=billing");
  assert.equal(await operator.locator("#output div").last().textContent(), "17");
  await checkPage(operator, "nights-of-one-job");
});
