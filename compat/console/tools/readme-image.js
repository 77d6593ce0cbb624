// Stages a realistic scene, and saves the overview as the README's image.
import assert from "node:assert/strict";
import { test } from "node:test";
import { checkPage, sees, signedIn } from "../support/browser.js";
import { deadlock, interruptJob, lock } from "../support/scenes.js";
import { Server } from "../support/server.js";

test("the README's image is smaller than 150 KB", async (t) => {
  const server = await Server.start(t);
  for (const [name, purpose, host] of [
    ["deploy/prod", "release 8.2", "build-1"],
    ["deploy/prod", "release 8.3", "build-2"],
    ["deploy/prod", "rotate certificates", "build-3"],
    ["search/index", "rebuild the index", "search-1"],
    ["search/index", "import products", "search-2"],
  ]) {
    await lock(server, name, purpose, { host, command: ["bash"] });
  }
  await deadlock(server,
    { name: "db/orders", purpose: "nightly backup", host: "db-1", shell: "bash" },
    { name: "db/billing", purpose: "schema migration", host: "app-2", shell: "bash" });
  await interruptJob(server, "invoices/send", "batch-1");
  const page = await signedIn(t, server, "");
  await sees(page, "h1", "2 problems need attention");
  await checkPage(page);
  const image = await page.screenshot({ path: process.env.README_IMAGE, fullPage: true });
  assert.ok(image.length < 150_000, `the image has ${image.length} bytes`);
});
