// Every page shows its content, fits the screen and passes axe-core's accessibility rules.
import assert from "node:assert/strict";
import { test } from "node:test";
import axe from "axe-core";
import { DESKTOP, PHONE, checkPage, newPage, sees, submitToken } from "../support/browser.js";
import {
  HOSTILE, deadlock, interruptJob, lock, lockPage, nightlyJobs, shown,
} from "../support/scenes.js";
import { Server } from "../support/server.js";

async function accessibilityViolations(page) {
  await page.evaluate(axe.source);
  const run = async () => (await window.axe.run({ resultTypes: ["violations"] })).violations;
  return (await page.evaluate(run)).map(({ id, nodes }) => `${id}: ${nodes[0].html}`);
}

test("every page is complete and accessible", async (t) => {
  const server = await Server.start(t);
  const { markup: name, reversed, long, purpose } = HOSTILE;
  await deadlock(server, { name: reversed, purpose: "next" }, { name, purpose });
  await lock(server, long, "first");
  await lock(server, long, purpose);
  await interruptJob(server, `job/${name}`);
  await nightlyJobs(server, purpose);
  const [{ token, session }] = (await server.who(name)).holders;
  const revoke = `revoke?${new URLSearchParams({ name, token })}`;
  const pages = [
    ["overview", "./", "deadlock of 2 locks"],
    ["locks", "locks", long],
    ["search", `locks?${new URLSearchParams({ q: reversed })}`, shown(reversed)],
    ["lock", lockPage(name), shown(purpose)],
    ["revoke", revoke, name],
    ["release", `${revoke}&now=true`, "to confirm"],
    ["jobs", "jobs", `job/${name}`],
    ["job", lockPage(`job/${name}`), "exit code 137"],
    ["recurring-job", lockPage("nightly/billing"), shown(purpose)],
    ["idle-job-search", "locks?q=BILL", "nightly/billing"],
    ["sessions", "sessions", shown(purpose)],
    ["session", `session?id=${session}`, `Holds ${name}`],
    ["history", "history", "nightly/billing"],
    ["cluster", "cluster", "leader"],
    ["error", "session?id=1", "LK-NOT-FOUND"],
  ];
  for (const screen of [PHONE, DESKTOP]) {
    await t.test(`at ${screen.viewport.width} px in ${screen.colorScheme} mode`, async (t) => {
      const page = await newPage(t, server.url, screen);
      const failures = [];
      const visit = async (title, path, text) => {
        await page.goto(path);
        await sees(page, "main", text);
        await checkPage(page, title).catch((error) => failures.push(`${title}: ${error.message}`));
        failures.push(...(await accessibilityViolations(page)).map((it) => `${title}: ${it}`));
      };
      await visit("sign-in", "./", "Sign in");
      await submitToken(page, server.tokens.alice);
      for (const entry of pages) await visit(...entry);
      assert.deepEqual(failures, []);
    });
  }
});
