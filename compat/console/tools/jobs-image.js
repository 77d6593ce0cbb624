// Stages two weeks of scheduled runs, and saves the Jobs page as the README's image.
import assert from "node:assert/strict";
import { dirname } from "node:path";
import { test } from "node:test";
import { checkPage, signedIn } from "../support/browser.js";
import { fakeClock } from "../support/clock.js";
import { Cluster } from "../support/cluster.js";
import { waitFor } from "../support/wait.js";

const NIGHTLY = ["--schedule", "0 3 * * *", "--tz", "UTC"];

test("the image of the Jobs page is smaller than 150 KB", async (t) => {
  const clock = await fakeClock();
  const cluster = await Cluster.start(t, 1, clock.env);
  // Cluster time follows a step of the clocks within 2 s.
  const once = (key, script) => waitFor(`a run of ${key}`, async () => {
    const { stderr } = await cluster.runAs("ci", "once", key, ...NIGHTLY, "--", "sh", "-c", script);
    return !stderr?.includes("LK-CLOCKS-DIFFER");
  });
  for (let day = 2; day <= 15; day++) {
    await clock.set(`${String(day).padStart(2, "0")}T03:00`);
    await Promise.all([
      once("invoices/send", day === 13 ? "sleep 0.4; exit 1" : `sleep 1.${(day * 7) % 5}`),
      day === 11 || once("trucks/assign", `sleep 1.${(day * 3) % 8}`),
    ]);
  }
  await clock.set("15T09:00");
  const page = await signedIn(t, cluster, "jobs");
  await checkPage(page);
  const path = `${dirname(process.env.README_IMAGE)}/jobs.png`;
  const image = await page.screenshot({ path, fullPage: true });
  assert.ok(image.length < 150_000, `the image has ${image.length} bytes`);
});
