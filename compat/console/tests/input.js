// The console works without a mouse, and without JavaScript.
import assert from "node:assert/strict";
import { test } from "node:test";
import { checkPage, follow, navigate, newPage, sees, signedIn } from "../support/browser.js";
import { lock } from "../support/scenes.js";
import { Server } from "../support/server.js";
import { waitFor } from "../support/wait.js";

/** Presses Tab until an element with a matching text or name has a visible focus ring. */
async function tabTo(page, pattern) {
  for (let presses = 0; presses < 40; presses++) {
    await page.keyboard.press("Tab");
    const { label, outline } = await page.evaluate(() => {
      const it = document.activeElement;
      return { label: it.name || it.textContent, outline: getComputedStyle(it).outlineStyle };
    });
    if (pattern.test(label.trim())) return assert.notEqual(outline, "none");
  }
  assert.fail(`Tab does not reach ${pattern}`);
}

async function blockedJob(t) {
  const server = await Server.start(t);
  await lock(server, "deploy/prod", "first");
  await lock(server, "deploy/prod", "second");
  return server;
}

test("an operator revokes a lock with only the keyboard", async (t) => {
  const server = await blockedJob(t);
  const page = await newPage(t, server.url);
  const enter = async (text = "") => {
    await page.keyboard.type(text);
    await navigate(page, () => page.keyboard.press("Enter"));
  };
  await page.goto("./");
  await page.locator("[name=token]:focus").waitFor();
  await enter(server.tokens.alice);
  await enter("/deploy/p");
  await sees(page, "h1", "match “deploy/p”");
  for (const link of [/^deploy\/prod$/, /^Revoke…/]) {
    await tabTo(page, link);
    await enter();
  }
  await tabTo(page, /^reason$/);
  await enter("ticket 7/2");
  await sees(page, "#holders", '"second"');
  assert.match(await server.run("history", "deploy/prod"), /revoked by alice: "ticket 7\/2"/);
  await checkPage(page);
});

test("an operator revokes a lock with JavaScript disabled", async (t) => {
  const server = await blockedJob(t);
  const page = await signedIn(t, server, "", { javaScriptEnabled: false });
  for (const name of ["Jobs", "Sessions", "Cluster", "Locks"]) {
    await follow(page, "link", name);
    assert.equal(await page.locator("h1").innerText(), name);
  }
  await follow(page, "link", "deploy/prod");
  await follow(page, "link", /^Revoke…/);
  await follow(page, "button", "Revoke");
  const history = () => server.run("history", "deploy/prod");
  await waitFor("the revocation", async () => (await history()).includes("revoked by alice"));
});
