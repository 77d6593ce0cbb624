// Installs the package outside the checkout, and checks the guide's examples against it.

import assert from "node:assert/strict";
import { cpSync, readFileSync, writeFileSync } from "node:fs";
import { resolve } from "node:path";
import { test } from "node:test";
import { startServer } from "lockkeeper/testing";
import { temporaryDirectory } from "../support/common.mjs";
import { run } from "../support/servers.mjs";

const { REPOSITORY } = process.env;
const TOOLS = resolve("../node_modules");
const guide = readFileSync(`${REPOSITORY}/docs/guides/typescript.md`, "utf8");
const examples = [...guide.matchAll(/^```[jt]s\n(.*?)^```/gms)].map((match) => match[1]);
const output = /^```text\n(.*?)^```/ms.exec(guide)[1];
const withoutTokens = (text) => text.replace(/\d{10,}/g, "TOKEN");
const npm = (cwd, ...args) => run("npm", [...args, "--no-audit", "--prefer-offline"], { cwd });

/** Creates a repository with the package's files, including uncommitted changes. */
async function clone() {
  const cwd = temporaryDirectory();
  for (const path of ["package.json", ".gitignore", "clients/typescript"]) {
    cpSync(`${REPOSITORY}/${path}`, `${cwd}/${path}`, { recursive: true });
  }
  for (const args of ["init", "add .", "-c user.name=test -c user.email= commit -m test"]) {
    await run("git", args.split(" "), { cwd });
  }
  return cwd;
}

async function installAndRun(t, source) {
  const [cwd, server] = [temporaryDirectory(), await startServer()];
  t.after(server.stop);
  writeFileSync(`${cwd}/package.json`, "{}");
  await npm(cwd, "install", source);
  writeFileSync(`${cwd}/first.mjs`, examples[0]);
  const env = { ...process.env, LOCKKEEPER_URL: server.url };
  const node = (...args) => run(process.execPath, args, { cwd, env });
  assert.equal(withoutTokens(await node("first.mjs")), withoutTokens(output));
  assert.doesNotMatch(await node("first.mjs"), /charging/);
  return { cwd, node };
}

test("the package installs from a git URL", async (t) => {
  await installAndRun(t, `git+file://${await clone()}`);
});

test("the package installs from an archive, and has types for import and require", async (t) => {
  const source = await clone();
  await npm(source, "install");
  const archive = (await npm(source, "pack")).trim().split("\n").at(-1);
  const { cwd, node } = await installAndRun(t, `${source}/${archive}`);
  cpSync("test/types", cwd, { recursive: true });
  examples.forEach((example, index) => writeFileSync(`${cwd}/example${index}.mts`, example));
  await node(`${TOOLS}/.bin/tsc`, "--typeRoots", `${TOOLS}/@types`);
  assert.equal(await node("usage.cjs"), "true\n");
  await node(`example${examples.findIndex((it) => it.includes("lockkeeper/testing"))}.mjs`);
});
