// Opens pages in Chromium, and checks the properties that every page must have.
import assert from "node:assert/strict";
import { after } from "node:test";
import { chromium } from "playwright-core";
import { PATIENCE_MS } from "./wait.js";

export const PHONE = { viewport: { width: 360, height: 740 }, colorScheme: "dark" };
export const DESKTOP = { viewport: { width: 1280, height: 800 }, colorScheme: "light" };

const browser = await chromium.launch({
  executablePath: process.env.CHROMIUM,
  args: ["--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
    "--disable-component-update", "--disable-sync"],
});
after(() => browser.close());

/** The dialogs, script errors and CSP violations of each page. */
const incidents = new WeakMap();

/** Opens a page in a new profile, which is closed when the test `t` ends. */
export async function newPage(t, baseURL, options = DESKTOP) {
  const context = await browser.newContext({ baseURL, ignoreHTTPSErrors: true, ...options });
  t.after(() => context.close());
  context.setDefaultTimeout(PATIENCE_MS);
  const page = await context.newPage();
  const seen = [];
  incidents.set(page, seen);
  page.on("dialog", (dialog) => {
    seen.push(`dialog: ${dialog.message()}`);
    return dialog.dismiss();
  });
  page.on("pageerror", (error) => seen.push(`script error: ${error.message}`));
  page.on("console", (message) => {
    if (/Content.Security.Policy/i.test(message.text())) seen.push(message.text());
  });
  return page;
}

/** Runs an action that loads another page, and returns the response. */
export async function navigate(page, action) {
  const [response] = await Promise.all([page.waitForNavigation(), action()]);
  return response;
}

/** Clicks the first link or button whose name matches, and waits for the next page. */
export function follow(page, role, name) {
  return navigate(page, () => page.getByRole(role, { name, exact: true }).first().click());
}

export async function submitToken(page, token) {
  await page.getByLabel("Access token").fill(token);
  return follow(page, "button", "Sign in");
}

/** Opens `path` as a signed-in user. */
export async function signedIn(t, server, path, { user = "alice", ...options } = {}) {
  const page = await newPage(t, server.url, { ...DESKTOP, ...options });
  await page.goto(`./${path}`);
  await submitToken(page, server.tokens[user]);
  return page;
}

/** Waits until an element that matches `selector` shows `text`. */
export function sees(page, selector, text) {
  return page.locator(selector).filter({ hasText: text }).first().waitFor();
}

/** Checks for incidents, injected elements and overflow. Saves a screenshot if `name` is given. */
export async function checkPage(page, name) {
  if (name && process.env.SCREENSHOTS) {
    const path = `${process.env.SCREENSHOTS}/${name}-${page.viewportSize().width}.png`;
    await page.screenshot({ path, fullPage: true, caret: "initial" });
  }
  const found = await page.evaluate(() => ({
    injected: document.querySelectorAll("[data-injected], body script, img").length,
    hasOverride: (document.title + document.body.innerText).includes("\u202e"),
    // Tables clip their content, so they can overflow without widening the page.
    overflowing: [...document.querySelectorAll("html, .table, .card, .problem, .notes")]
      .filter((it) => it.scrollWidth > it.clientWidth)
      .map((it) => `${it.tagName}.${it.className}`),
  }));
  const expected = { injected: 0, hasOverride: false, overflowing: [], incidents: [] };
  assert.deepEqual({ ...found, incidents: incidents.get(page) }, expected);
}
