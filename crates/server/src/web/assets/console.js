// The console's own script: the search shortcut, the time zone, and the age of the page.
"use strict";

/**
 * @typedef {{ ctx: { text?: string, response?: { status: number } } }} RequestDetail
 */

/** A page shows its age from this many seconds, or as soon as a refresh has failed. */
const AGE_MIN = 30;
const NO_RESPONSE = "The server is not responding.";

let loadedAt = Date.now();
/** Why the last refresh failed, or empty. */
let failure = "";

/**
 * @param {Element | null} element
 * @param {string} text
 */
function setText(element, text) {
  if (element !== null && element.textContent !== text) {
    element.textContent = text;
  }
}

/** Shows or hides the notice that the page is old. */
function showAge() {
  const age = Math.floor((Date.now() - loadedAt) / 1000);
  const parts = { d: age / 86400, h: (age / 3600) % 24, m: (age / 60) % 60, s: age % 60 };
  const units = Object.entries(parts).filter(([, count]) => count >= 1);
  const text = units.map(([unit, count]) => `${Math.floor(count)}${unit}`).join("");
  setText(document.getElementById("age"), text || "0s");
  setText(document.getElementById("why-old"), `${failure} This page has not been refreshed.`);
  document.getElementById("offline")?.toggleAttribute("hidden", !failure && age < AGE_MIN);
}

/** @returns {boolean} */
function isLocal() {
  return localStorage.getItem("zone") === "local";
}

/** Shows all times in the viewer's zone, in the formats of `html.rs`. */
function showTimes() {
  const timeZone = isLocal() ? Intl.DateTimeFormat().resolvedOptions().timeZone : "UTC";
  const day = new Intl.DateTimeFormat("en-US", { timeZone, month: "short", day: "numeric" });
  const clock = new Intl.DateTimeFormat("en-GB", { timeZone, timeStyle: "medium" });
  for (const time of document.querySelectorAll("time")) {
    const at = new Date(time.dateTime);
    const [date, hours] = [day.format(at), clock.format(at)];
    const formats = new Map([["day", date], ["minute", hours.slice(0, 5)]]);
    setText(time, formats.get(time.dataset.format ?? "") ?? `${date} ${hours}`);
  }
  for (const zone of document.querySelectorAll(".zone")) {
    setText(zone, timeZone);
  }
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

const zones = document.getElementById("zone");
if (zones instanceof HTMLSelectElement) {
  zones.hidden = false;
  zones.value = isLocal() ? "local" : "UTC";
  zones.addEventListener("change", () => {
    localStorage.setItem("zone", zones.value);
    showTimes();
  });
}
showTimes();
document.addEventListener("htmx:after:swap", showTimes);

// The offset depends on the date, because of daylight saving time.
document.querySelector("form.at")?.addEventListener("submit", () => {
  const [at, offset] = [document.getElementById("at"), document.getElementById("offset")];
  if (at instanceof HTMLInputElement && offset instanceof HTMLInputElement) {
    offset.value = String(isLocal() && at.value ? -new Date(at.value).getTimezoneOffset() : 0);
  }
});

// If a refresh fails, keep the last page and mark it as old.
setInterval(showAge, 1000);
document.addEventListener("htmx:error", () => {
  failure = NO_RESPONSE;
  showAge();
});
document.addEventListener("htmx:before:swap", (event) => {
  const { text = "", response } = /** @type {CustomEvent<RequestDetail>} */ (event).detail.ctx;
  const status = response?.status ?? 500;
  if (status === 401) {
    location.reload();
  }
  // `lockkeeper ui` reports its own errors as plain text.
  failure = text.startsWith("lockkeeper: ") ? text : status >= 500 ? NO_RESPONSE : "";
  if (failure) {
    event.preventDefault();
  } else {
    loadedAt = Date.now();
  }
  showAge();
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
