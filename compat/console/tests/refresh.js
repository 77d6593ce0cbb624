// Pages refresh themselves.
import assert from "node:assert/strict";
import { test } from "node:test";
import { checkPage, sees, signedIn } from "../support/browser.js";
import { lock, lockPage } from "../support/scenes.js";
import { Server } from "../support/server.js";

test("focus and half-typed text survive a refresh", async (t) => {
  const server = await Server.start(t);
  await lock(server, "deploy", "first");
  const page = await signedIn(t, server, lockPage("deploy"));
  await page.keyboard.type("/dep");
  await lock(server, "deploy", "second");
  await sees(page, "#queue", "second");
  await page.keyboard.type("loy");
  assert.equal(await page.getByRole("searchbox").inputValue(), "deploy");
  await page.getByRole("link", { name: "Release immediately" }).focus();
  await lock(server, "deploy", "third");
  await sees(page, "#queue", "third");
  assert.equal(await page.evaluate(() => document.activeElement.innerText), "Release immediately…");
  await checkPage(page);
});

test("a notice appears above the last state when the server stops", async (t) => {
  const server = await Server.start(t);
  const page = await signedIn(t, server, "");
  assert.ok(await page.locator("#offline").isHidden());
  server.process.kill("SIGTERM");
  await sees(page, "#offline", /The server is not responding.*It is \d+s old/);
  assert.equal(await page.locator("h1").innerText(), "Nothing needs attention");
  await checkPage(page, "offline");
});
