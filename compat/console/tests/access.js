// Only a signed-in operator, on the console's own origin, can change a lock.
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { test } from "node:test";
import { checkPage, follow, newPage, sees, signedIn } from "../support/browser.js";
import { lock, lockPage } from "../support/scenes.js";
import { Server } from "../support/server.js";
import { waitFor } from "../support/wait.js";

async function heldLock(t) {
  const server = await Server.start(t);
  await lock(server, "deploy", "first");
  const [{ token, session }] = (await server.who("deploy")).holders;
  const isIntact = async () => (await server.who("deploy")).holders[0]?.is_revoked === false;
  return { server, session, isIntact, revoke: `${server.url}revoke?name=deploy&token=${token}` };
}

test("a read-only token sees no action, and its POST is rejected", async (t) => {
  const { server, session, isIntact, revoke } = await heldLock(t);
  const page = await signedIn(t, server, "", { user: "viewer" });
  for (const path of [lockPage("deploy"), `session?id=${session}`]) {
    await page.goto(path);
    await sees(page, "main", '"first"');
    assert.equal(await page.locator("a[href*=revoke]").count(), 0);
  }
  for (const url of [revoke, `${server.url}revoke?id=${session}`]) {
    const post = async (it) => (await fetch(it, { method: "POST", body: "reason=x" })).status;
    assert.equal(await page.evaluate(post, url), 403);
  }
  assert.ok(await isIntact());
  await checkPage(page);
});

test("a form on another origin changes nothing", async (t) => {
  const { server, isIntact, revoke } = await heldLock(t);
  const site = createServer((_, response) => {
    response.setHeader("content-type", "text/html");
    response.end(`<form method="post" action="${revoke}"><button>Send</button></form>`);
  }).listen(0, "127.0.0.1");
  t.after(() => site.close().closeAllConnections());
  await once(site, "listening");
  const page = await signedIn(t, server, "");
  await page.goto(`http://127.0.0.1:${site.address().port}/`);
  const response = await follow(page, "button", "Send");
  assert.equal(response.status(), 403);
  assert.match(await response.text(), /cross-site requests change nothing/);
  assert.ok(await isIntact());
});

test("signing out removes the cookie, which scripts cannot read", async (t) => {
  const page = await signedIn(t, await Server.start(t), "locks");
  await sees(page, "footer", "Signed in as alice");
  assert.equal(await page.evaluate(() => document.cookie), "");
  await follow(page, "button", "Sign out");
  assert.deepEqual(await page.context().cookies(), []);
  assert.equal((await page.goto("locks")).status(), 401);
  await checkPage(page);
});

test("`lockkeeper ui` serves the console with the user's permissions", async (t) => {
  const { server } = await heldLock(t);
  const url = await server.ui("alice");
  const page = await newPage(t, url);
  assert.equal((await page.goto("/")).status(), 403);
  await page.goto(url);
  for (const link of ["Locks", "deploy", /^Revoke…/]) await follow(page, "link", link);
  await follow(page, "button", "Revoke");
  await sees(page, ".lead", "is free");
  assert.ok(page.url().startsWith(url));
  const history = () => server.run("history", "deploy");
  await waitFor("the revocation", async () => (await history()).includes("revoked by alice"));
  await checkPage(page);
});
