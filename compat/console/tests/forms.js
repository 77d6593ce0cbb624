// The forms pass hostile names unchanged.
import assert from "node:assert/strict";
import { test } from "node:test";
import { checkPage, follow, navigate, sees, signedIn } from "../support/browser.js";
import { HOSTILE, lock, lockPage, shown } from "../support/scenes.js";
import { Server } from "../support/server.js";

test("the form 'Who held it at' finds the holders of hostile names", async (t) => {
  const server = await Server.start(t);
  const page = await signedIn(t, server, "");
  const show = async (name, minute) => {
    await page.getByLabel("Who held it at").fill(minute);
    await follow(page, "button", "Show");
    assert.equal(new URL(page.url()).searchParams.get("name"), name);
    await checkPage(page);
  };
  for (const name of [HOSTILE.markup, HOSTILE.reversed, HOSTILE.long]) {
    await lock(server, name, "the holder");
    await page.goto(lockPage(name));
    await show(name, (await server.who(name)).holders[0].since.slice(0, 16));
    await sees(page, "#history tr", "the holder");
  }
  // `lockkeeper lock` does not accept a name with a leading hyphen, so this lock has no history.
  await page.getByRole("searchbox").fill("-rf");
  await navigate(page, () => page.keyboard.press("Enter"));
  await follow(page, "link", "-rf");
  await show("-rf", "2020-01-01T03:00");
  await sees(page, "#history", "No hold is recorded");
});

test("'Release immediately' requires the typed name", async (t) => {
  const server = await Server.start(t);
  const name = HOSTILE.reversed;
  await lock(server, name, "first");
  const page = await signedIn(t, server, lockPage(name));
  await follow(page, "link", "Release immediately…");
  assert.equal(await page.locator("[name=confirm]:invalid").count(), 1);
  await page.getByLabel("to confirm").fill("report");
  assert.equal((await follow(page, "button", "Release")).status(), 400);
  await sees(page, "[role=alert]", "Nothing was changed");
  assert.equal((await server.who(name)).holders[0].is_revoked, false);
  await page.getByLabel("to confirm").fill(shown(name));
  await follow(page, "button", "Release");
  assert.equal((await server.who(name)).holder_count, 0);
  await sees(page, "#history tr", "lost immediately, revoked by alice");
  await checkPage(page);
});
