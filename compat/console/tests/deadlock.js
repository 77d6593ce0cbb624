// An operator finds a blocked job and revokes the lock that blocks it.
import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { test } from "node:test";
import {
  DESKTOP, PHONE, checkPage, follow, newPage, sees, submitToken,
} from "../support/browser.js";
import { HOSTILE, deadlock, shown } from "../support/scenes.js";
import { Server } from "../support/server.js";

/** Pastes the page's suggested command into bash, and checks the arguments that it passes. */
async function checkCommand(page, server, name, token) {
  const command = await page.locator(".command").first().innerText();
  const script = `lockkeeper() { printf '%s\\0' "$@"; }\n${command}`;
  const words = (await server.execute(["bash", "-c", script])).split("\0").slice(0, -1);
  const expected = ["unlock", "--if-token", `${token}`, name];
  assert.deepEqual(words.filter((it) => it !== "--").sort(), expected.sort());
  assert.ok(!existsSync(`${server.directory}/injected`));
}

for (const [screen, flags, protocol, name, other] of [
  [PHONE, [], "http/1.1", HOSTILE.reversed, HOSTILE.markup],
  [DESKTOP, ["--etcd"], "h2", HOSTILE.markup, HOSTILE.long],
]) {
  test(`an operator ends a deadlock at ${screen.viewport.width} px over ${protocol}`, async (t) => {
    const server = await Server.start(t, flags);
    await deadlock(server, { name: other, purpose: "next" }, { name, purpose: HOSTILE.purpose });
    const [holder] = (await server.who(name)).holders;
    const page = await newPage(t, server.url, screen);
    await page.goto("./");
    assert.equal((await submitToken(page, "lk1_wrong")).status(), 401);
    await sees(page, "[role=alert]", "Not signed in");
    await checkPage(page, "sign-in-rejected");
    await submitToken(page, server.tokens.alice);
    const used = () => performance.getEntriesByType("navigation")[0].nextHopProtocol;
    assert.equal(await page.evaluate(used), protocol);

    await sees(page, "[data-cause=deadlock] h3", shown(name));
    await sees(page, ".chain", shown(HOSTILE.purpose));
    await checkCommand(page, server, name, holder.token);
    await checkPage(page);
    await follow(page, "link", shown(name));
    assert.equal((await page.locator("h1").innerText()).trim(), shown(name));
    await checkPage(page);

    await follow(page, "link", /^Revoke…/);
    await sees(page, ".preview", "is first in the queue");
    await checkCommand(page, server, name, holder.token);
    await checkPage(page);
    const [unchanged] = (await server.who(name)).holders;
    assert.deepEqual([unchanged.token, unchanged.is_revoked], [holder.token, false]);

    // The stopped holder cannot release the lock before the next page has loaded.
    const workers = await server.execute(["ps", "-o", "pid=", "--ppid", `${holder.owner.pid}`]);
    const pids = [holder.owner.pid, ...workers.trim().split(/\s+/).map(Number)];
    for (const pid of pids) process.kill(pid, "SIGSTOP");
    await page.getByLabel("Reason").fill(HOSTILE.reason);
    await follow(page, "button", "Revoke");
    await sees(page, "#holders", "revoked");
    await page.evaluate(() => (window.isSameDocument = true));
    for (const pid of pids.reverse()) process.kill(pid, "SIGCONT");
    await sees(page, "#holders", '"next"');
    await sees(page, "#history tr", `revoked by alice: "${HOSTILE.reason}"`);
    assert.ok(await page.evaluate(() => window.isSameDocument));
    assert.ok((await server.who(name)).holders[0].token > holder.token);
    await checkPage(page, "handover");
  });
}
