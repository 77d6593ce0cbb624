// Times the list and the search with 100,000 locks.
import assert from "node:assert/strict";
import { test } from "node:test";
import { checkPage, signedIn } from "../support/browser.js";
import { Server } from "../support/server.js";
import { waitFor } from "../support/wait.js";

test("the list and the search work with 100,000 locks", async (t) => {
  const server = await Server.start(t);
  const page = await signedIn(t, server, "locks");
  server.spawn(["lockkeeper", "bench", "hold", "--locks", "100000", "--duration", "10m"]);
  const isFull = async () => {
    const cluster = await page.request.get("api/v1/cluster");
    return (await cluster.json()).lock_count >= 100_000;
  };
  await waitFor("100,000 locks", isFull, 400_000);
  for (const [path, hasRows] of [
    ["./", false], ["locks", true], ["locks?q=999", true], ["locks?q=absent", false],
  ]) {
    const start = performance.now();
    assert.equal((await page.goto(path)).status(), 200);
    t.diagnostic(`${path}: ${Math.round(performance.now() - start)} ms`);
    const rows = await page.locator("#locks tbody tr").count();
    assert.ok(hasRows ? rows > 0 && rows <= 50 : rows === 0, `${path} has ${rows} rows`);
    await checkPage(page);
  }
  assert.ok(await isFull(), "the locks were released during the measurement");
});
