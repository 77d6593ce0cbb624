// Creates holders, queues, deadlocks and jobs with real commands.
import { waitFor } from "./wait.js";

export const HOSTILE = {
  markup: `<img src=x onerror=alert(1) data-injected>"it's" $(touch injected) a%2Fb&c=d#e+f`,
  reversed: "report/\u202egpj.exe'`touch injected`",
  long: "W".repeat(240),
  purpose: `--now </a><script data-injected>alert(2)</script> "'&amp; \u202e${"M".repeat(90)}`,
  reason: `<b data-injected>stuck</b> & "urgent"`,
};

/** Returns a text as the console displays it. */
export const shown = (text) => text.replaceAll("\u202e", "\\u{202e}");

/** Returns the relative URL of a lock's page. */
export const lockPage = (name) => `lock?${new URLSearchParams({ name })}`;

/** Returns a prefix that runs a command under another host name. */
export function onHost(host) {
  return host ? ["unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', host] : [];
}

/** Starts `lockkeeper lock`, and waits until it holds the lock or is in the queue. */
export async function lock(server, name, purpose, { command = ["cat"], host } = {}) {
  const count = (state) => state.holder_count + state.waiter_count;
  const before = count(await server.who(name));
  const words = ["lockkeeper", "lock", `--purpose=${purpose}`, name, "--", ...command];
  const child = server.spawn([...onHost(host), ...words]);
  await waitFor(`a request for ${name}`, async () => count(await server.who(name)) > before);
  return child;
}

/** Starts two jobs that each hold one lock, and then request the lock of the other job. */
export async function deadlock(server, first, second) {
  const script = 'read -r _ && exec lockkeeper lock --purpose="$1" "$0" -- cat';
  const children = [];
  for (const [own, other] of [[first, second], [second, first]]) {
    const command = [own.shell ?? "sh", "-c", script, other.name, own.purpose];
    children.push(await lock(server, own.name, own.purpose, { command, host: own.host }));
  }
  for (const child of children) child.stdin.write("\n");
  for (const { name } of [first, second]) {
    await waitFor(`a waiter for ${name}`, async () => (await server.who(name)).waiter_count > 0);
  }
}

/** Runs a run-once job that is killed. */
export async function interruptJob(server, name, host) {
  const words = ["lockkeeper", "once", name, "--keep=1d", "--", "sh", "-c", "kill -KILL $$"];
  await server.spawn([...onHost(host), ...words]).exited;
}

/** Creates recurring jobs: one with completed and failed runs, and one that has never run. */
export async function nightlyJobs(server, output) {
  const job = ["once", "nightly/billing", "--schedule", "0 3 * * *", "--tz", "UTC"];
  await server.run(...job, "--replayed-exit-code=0", "--", "false").catch(() => {});
  await server.run(...job, "--force", "--", "sleep", "0.2");
  await server.run(...job, "--again", "--", "printf", "17 trucks\n%s\n", output);
  const yearly = ["--schedule", "@yearly", "--tz", "UTC"];
  await server.run("once", "set-schedule", "nightly/report", ...yearly);
}
