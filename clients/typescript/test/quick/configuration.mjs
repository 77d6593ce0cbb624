import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { test } from "node:test";
import * as imported from "lockkeeper";
import { startServer } from "lockkeeper/testing";
import { mustNotRun } from "../support/common.mjs";
import { startProxy } from "../support/proxy.mjs";

const { connect, ConfigError } = imported;
const require = createRequire(import.meta.url);

test("import and require return the same exports", () => {
  const exported = Object.entries(require("lockkeeper"));
  assert.ok(exported.length > 10);
  for (const [name, value] of exported) assert.equal(imported[name], value);
});

test("the package has the server's version, and is built with the tested tools", () => {
  const { version, devDependencies } = require("lockkeeper/package.json");
  const manifest = require("node:fs").readFileSync(`${process.env.REPOSITORY}/Cargo.toml`, "utf8");
  assert.equal(version, /^version = "(.*)"/m.exec(manifest)[1]);
  // Two packages among the tools have a `tsc`, so this checks the one that the build runs.
  const banner = require("node:child_process").execFileSync("../node_modules/.bin/tsc", ["-v"]);
  assert.deepEqual(devDependencies, {
    "@types/node": require("@types/node/package.json").version,
    typescript: /^Version (.*)/.exec(banner)[1],
  });
});

test("invalid URLs are rejected without quoting secrets", () => {
  assert.ok(connect("lockkeeper://localhost,[::1]:1/?discover=false"));
  const servers = ["", "a,", "a:0", "::1", "a?SECRET", "lk1_SECRET", "lk1_SECRET@a", "a?tls="];
  const others = ["", "SECRET", "redis://:SECRET@a", "embedded:", "unix:a", "file:lk1_SECRET"];
  for (const url of [...others, ...servers.map((rest) => `lockkeeper://${rest}`)]) {
    assert.throws(() => connect(url), (it) => it instanceof ConfigError && !/SECRET/.test(it), url);
  }
  assert.throws(() => connect("file:/proc/0/fd/9"), /the file's contents/);
});

test("invalid arguments are rejected", async (t) => {
  const url = await startProxy(t, undefined, () => undefined);
  for (const options of [{ ttlMs: 10 }, { ttlMs: NaN }, { ttl: 5_000 }]) {
    assert.throws(() => connect(url, options), ConfigError);
  }
  for (const options of [{ timeout: 1 }, { waitMs: -1 }, { schedule: "* * * * *" }, null]) {
    await assert.rejects(connect(url).once("a", options, mustNotRun), ConfigError);
  }
  await assert.rejects(connect(url).lock("a"), ConfigError);
  await assert.rejects(connect(url).acquire("\ud800"), { code: "LK-BAD-REQUEST" });
});

test("responses from other services have specific codes", async (t) => {
  for (const [status, text, code] of [
    [404, "", "LK-UNSUPPORTED"],
    [200, "null", "LK-PROTOCOL"], [302, "", "LK-PROTOCOL"], [502, "<html>", "LK-UNAVAILABLE"],
    [200, " ".repeat(2 << 20), "LK-UNREACHABLE"],
  ]) {
    const url = await startProxy(t, undefined, () => ({ status, text }));
    await assert.rejects(connect(url, { connectTimeoutMs: 1 }).acquire("a"), { code });
  }
});

test("the test server reports a missing binary", async () => {
  await assert.rejects(startServer({ binary: "./missing" }), /LOCKKEEPER_BIN/);
});
