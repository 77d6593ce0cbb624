// The console's own script: the search shortcut, and notices about refreshes.
"use strict";

/**
 * @typedef {{ ctx: { response?: { status: number } } }} RequestDetail
 */

/**
 * Shows or hides the notice that the page may be out of date.
 * @param {boolean} isOffline
 */
function setOffline(isOffline) {
  document.getElementById("offline")?.toggleAttribute("hidden", !isOffline);
}

/**
 * Returns the page's heading.
 * @returns {string}
 */
function heading() {
  return document.querySelector("h1")?.textContent ?? "";
}

/**
 * Returns the fencing tokens of the holders on a lock's page.
 * @returns {string}
 */
function tokens() {
  return Array.from(document.querySelectorAll("#holders .token"), (it) => it.textContent).join();
}

let announced = heading();
let shownTokens = tokens();

document.addEventListener("keydown", (event) => {
  const isTyping = event.target instanceof HTMLInputElement;
  if (event.key === "/" && !isTyping && !event.ctrlKey && !event.metaKey) {
    event.preventDefault();
    document.getElementById("q")?.focus();
  }
});

// If a refresh fails, keep the last page and mark it as old.
document.addEventListener("htmx:error", () => setOffline(true));
document.addEventListener("htmx:before:swap", (event) => {
  const { ctx } = /** @type {CustomEvent<RequestDetail>} */ (event).detail;
  const hasFailed = (ctx.response?.status ?? 500) >= 500;
  setOffline(hasFailed);
  if (hasFailed) {
    event.preventDefault();
  }
});

// Screen readers hear a changed heading, but not the changing durations.
document.addEventListener("htmx:after:swap", () => {
  const status = document.getElementById("status");
  if (status !== null && heading() !== announced) {
    announced = heading();
    status.textContent = announced;
  }
});

// The history costs disk reads, so it refreshes less often, except after a handover.
document.addEventListener("htmx:after:swap", () => {
  if (tokens() !== shownTokens) {
    shownTokens = tokens();
    document.getElementById("history")?.dispatchEvent(new Event("handover"));
  }
});
