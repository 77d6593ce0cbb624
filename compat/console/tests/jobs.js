// The console, the command line and the JSON API agree on several days of runs.
import assert from "node:assert/strict";
import { test } from "node:test";
import { DESKTOP, PHONE, checkPage, follow, newPage, sees, signedIn } from "../support/browser.js";
import { fakeClock } from "../support/clock.js";
import { Cluster } from "../support/cluster.js";
import { lockPage } from "../support/scenes.js";
import { waitFor } from "../support/wait.js";

const NIGHTLY = ["--schedule", "0 3 * * *", "--tz", "UTC"];
const REASON = "<b>Stocktaking</b> & audit";

/** Gives each job another kind of run. Returns the catch-up run that is still in progress. */
async function runNights(cluster, clock) {
  // Cluster time follows a step of the clocks within 2 s.
  const once = (key, script, ...options) => waitFor(`a run of ${key}`, async () => {
    const { stderr } = await cluster.runAs("ci", "once", key, ...options, "--", "sh", "-c", script);
    return !stderr?.includes("LK-CLOCKS-DIFFER");
  });
  await cluster.run("once", "set-schedule", "never-starts", ...NIGHTLY);
  await cluster.run("once", "set-schedule", "holiday", ...NIGHTLY);
  for (const [from, until] of [["03", "07"], ["20", "21"]]) {
    const { code, stderr } = await cluster.runAs("alice", "once", "pause", "holiday",
      "--from", `2036-01-${from}`, "--until", `2036-01-${until}`, "--reason", REASON);
    assert.equal(code, 0, stderr);
  }
  const colour = String.raw`printf '\033[31m17\033[0m\n'`;
  for (const [day, script] of [["02", "sleep 0.1"], ["03", "sleep 1.2; exit 3"], ["05", colour]]) {
    await clock.set(`${day}T03:00`);
    const others = ["backup", "forced", "holiday", "retried"]
      .map((key) => once(key, "true", ...NIGHTLY));
    await Promise.all([once("billing", script, ...NIGHTLY), ...others]);
  }
  await clock.set("05T09:00");
  await once("retry", "true", "backup", "--at", "2036-01-04 03:00");
  await once("forced", "exit 7", ...NIGHTLY, "--force");
  await once("order/marked", "exit 1", "--keep=forever");
  await cluster.runAs("alice", "once", "mark-completed", "order/marked", "--yes");
  // The command kills the process that would record its outcome.
  await once("order/interrupted", "kill -KILL $PPID", "--keep=forever", "--ttl", "2s");
  const retry = cluster.spawn(["lockkeeper", "once", "retry", "retried", "--at", "2036-01-04 03:00",
    "--", "sh", "-c", "echo started; read -r _"]);
  await retry.printed(/started\n/);
  const isFree = async () => (await cluster.who("order/interrupted")).holder_count === 0;
  await waitFor("the end of the interrupted run", isFree);
  return retry;
}

const SUMMARIES = {
  backup: "completed",
  billing: "completed, unrepaired times",
  forced: "failed (exit code 7), forced run, unrepaired times; last regular run: completed",
  holiday: "completed, paused until 2036-01-07T00:00:00Z",
  retried: "running, catch-up run, unrepaired times; last regular run: completed",
  "never-starts": "registered, overdue, unrepaired times",
  "order/marked": "marked as completed after exit code 1",
  "order/interrupted": "interrupted",
};

test("several days of runs", async (t) => {
  const clock = await fakeClock();
  // The catch-up run lasts as long as this test.
  const env = { ...clock.env, LOCKKEEPER_LONG_HOLDS_EXPECTED: "retried" };
  const cluster = await Cluster.start(t, 1, env);
  await runNights(cluster, clock);
  const page = await signedIn(t, cluster, "jobs", { timezoneId: "Asia/Tokyo" });
  const card = (key) => page.locator(".job", { has: page.getByRole("link", { name: key }) });

  await t.test("all three views have the same states and durations", async () => {
    for (const [key, summary] of Object.entries(SUMMARIES)) {
      const api = await (await page.request.get(`api/v1/job?name=${key}`)).json();
      const json = JSON.parse(await cluster.run("once", "show", key, "-o", "json"));
      const text = (await cluster.run("once", "show", key)).toLowerCase();
      const runs = (job) =>
        job.runs.map((it) => [it.summary, it.outcome === "running" || it.took_ms]);
      assert.deepEqual([api.summary, json.summary, runs(api)], [summary, summary, runs(json)]);
      assert.ok(text.includes(`  ${summary.toLowerCase()}\n`), text);
      await page.goto(lockPage(key));
      assert.equal(await page.locator("dd .summary").innerText(), summary);
      const rows = await page.locator("#runs tbody tr").all();
      assert.equal(rows.length, api.runs.length);
      for (const [index, run] of api.runs.toReversed().entries()) {
        const [state, took] = await rows[index].locator(".summary, .num").allInnerTexts();
        assert.deepEqual([state, took === "–"], [run.summary, run.took_ms === null]);
        const isPrinted = rows.length > 1 && run.took_ms !== null && run.outcome !== "running";
        assert.ok(!isPrinted || text.includes(` ${took}  ${state}`), `${took}: ${text}`);
      }
    }
    await page.goto(lockPage("order/marked"));
    assert.equal(await page.locator("#runs tbody .num").innerText(), "–");
  });

  await t.test("the grid has a dated column for each time, and problems come first", async () => {
    await page.goto("jobs");
    const cells = (key, read) => card(key).locator("[data-state]").evaluateAll(read);
    const states = (key) => cells(key, (all) => all.map((it) => it.dataset.state).join(" "));
    assert.equal(await states("billing"), "completed failed missed completed");
    assert.equal(await states("backup"), "completed completed completed completed");
    assert.equal(await states("retried"), "completed completed running completed");
    assert.equal(await states("never-starts"), "missed missed missed missed");
    assert.equal(await states("holiday"), "completed skipped skipped skipped");
    const bars = await cells("billing", (all) =>
      all.map((it) => it.querySelector("rect").getBBox().height));
    assert.ok(bars[1] === Math.max(...bars) && bars[2] === 0, `the bars are ${bars}`);
    assert.deepEqual(await page.locator(".job h3").allInnerTexts(),
      ["billing", "forced", "never-starts", "retried", "backup", "holiday"]);
    await checkPage(page, "nights");

    const phone = await newPage(t, await cluster.ui("viewer"), PHONE);
    await phone.goto("jobs");
    await phone.locator("[data-state=failed]:visible", { hasText: /Jan 3\s+03:00/ }).waitFor();
    await checkPage(phone, "nights");
    await follow(phone, "link", "billing");
    await sees(phone, "main", "The output is withheld");
    await checkPage(phone, "nights-of-one-job");
  });

  await t.test("a paused job shows its next run, its pauses and their reasons", async () => {
    await page.goto(lockPage("holiday"));
    await sees(page, "dd", /next Jan 7 03:00/);
    await sees(page, ".pause", /from Jan 20 00:00:00 until Jan 21 00:00:00/);
    assert.deepEqual(await page.locator(".reason").allInnerTexts(), [REASON, REASON]);
    await checkPage(page, "paused-job");
  });

  await t.test("the history has earlier days, in UTC or in local time", async () => {
    await page.goto(lockPage("billing"));
    assert.equal(await page.locator("#output").innerText(), "17");
    await sees(page, "#history tr", /Jan 2 03:00.*fencing token/s);
    await checkPage(page, "nights-of-one-job");
    await page.getByLabel("Time zone").selectOption("local");
    await sees(page, "#history tr", "Jan 2 12:00");
    await sees(page, ".times", /Jan 3\s+12:00/);
    for (const [minute, text] of [["01-03T12:00", "exit code 3"], ["02-01T00:00", "future"]]) {
      await page.getByLabel("Who held it at").fill(`2036-${minute}`);
      await follow(page, "button", "Show");
      await sees(page, "#history", text);
    }
  });

  await t.test("each job has one card of problems, whose commands stay open", async () => {
    const overview = await newPage(t, await cluster.ui("viewer"), DESKTOP);
    await overview.goto("./");
    const problem = overview.locator(".problem", { hasText: "never-starts" });
    assert.equal(await problem.count(), 1);
    await problem.getByText("Commands").first().click();
    await overview.waitForResponse(/live=1/);
    await overview.waitForResponse(/live=1/);
    assert.match(await problem.innerText(), /time without a run is (\S+)\..*--at \1 -- CMD/s);
    await checkPage(overview, "problems-of-jobs");
  });
});
