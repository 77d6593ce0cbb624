import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { copyFileSync, mkdirSync, readFileSync, writeFileSync } from "node:fs";
import https from "node:https";
import { test } from "node:test";
import { inspect } from "node:util";
import { ConfigError, connect } from "lockkeeper";
import { assertFree, temporaryDirectory, until } from "../support/common.mjs";
import { cli, newToken, run, startCluster } from "../support/servers.mjs";

process.chdir(temporaryDirectory());
const DENIED = { code: "LK-DENIED" };
const read = (...paths) => paths.map((path) => readFileSync(path, "utf8")).join("");

/** Creates a directory with a certificate, which is a CA's unless it has an issuer. */
async function issue(name, issuer, names = `DNS:${name}`) {
  mkdirSync(name);
  const signing = `-CA ${issuer}/tls.crt -CAkey ${issuer}/tls.key
    -addext basicConstraints=CA:FALSE -addext subjectAltName=${names}`;
  await run("openssl", `req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes
    ${issuer ? signing : ""} -subj /CN=${name} -keyout ${name}/tls.key -out ${name}/tls.crt`
    .split(/\s+/));
  if (issuer) copyFileSync(`${issuer}/tls.crt`, `${name}/ca.crt`);
}

test("the built-in CA is trusted through a token or a file", async (t) => {
  await Promise.all(["a.pem", "b.pem"].map((file) => cli("cert", "new", file)));
  const [server] = await startCluster(t, 1, ["--tls", "a.pem"]);
  const [other] = await startCluster(t, 1, ["--tls", "b.pem"]);
  const accessToken = await newToken(server, "write", "a");
  const client = connect(`lockkeeper://${accessToken}@${other.address},${server.address}`);
  await assertFree(client, "a");
  assert.doesNotMatch(inspect(client, { depth: null, showHidden: true }), /lk1_/);
  await assert.rejects(client.acquire("b"), DENIED);
  await assert.rejects(connect(server.url).acquire("a"), DENIED);
  await assert.rejects(connect(other.url, { accessToken }).acquire("a"), ConfigError);

  const save = (token) =>
    writeFileSync("url", `# CI\nLOCKKEEPER_URL=lockkeeper://${token}@${server.address}\n`);
  save(accessToken);
  const rotated = connect("file:url");
  save(await newToken(server, "--only"));
  await assert.rejects(client.acquire("a"), DENIED);
  await until(() => rotated.lock("a", () => true).catch(() => false));

  await cli("--url", server.admin, "access", "allow", "anyone", "write", "public");
  writeFileSync("ca.pem", await cli("cert", "authority", "a.pem"));
  await assertFree(connect(`${server.url}?tls=ca.pem`), "public");
  await assert.rejects(connect(`${other.url}?tls=ca.pem`).acquire("public"), ConfigError);
});

test("a blocked callback keeps its lock through a token rotation", async (t) => {
  await cli("cert", "new", "c.pem");
  const [server] = await startCluster(t, 1, ["--tls", "c.pem"]);
  writeFileSync("token", await newToken(server, "write", "a"));
  const client = connect(server.url, { accessTokenFile: "token", ttlMs: 3_000 });
  await assert.doesNotReject(client.lock("a", () => {
    const args = ["--url", server.admin, "access", "token", "ci", "--only"];
    const output = execFileSync(process.env.LOCKKEEPER_BIN, args, { stdio: "pipe" });
    writeFileSync("token", /lk1_[\w-]+/.exec(output)[0]);
    execFileSync("sleep", ["4"]);
  }));
});

test("a denied outcome is retried while its lease lasts", async (t) => {
  await cli("cert", "new", "d.pem");
  const [server] = await startCluster(t, 1, ["--tls", "d.pem"]);
  writeFileSync("late", await newToken(server, "write", "*"));
  const client = connect(server.url, { accessTokenFile: "late", ttlMs: 4_000 });
  assert.equal(await client.once("a", async () => {
    setTimeout(writeFileSync, 500, "late", await newToken(server, "--only"));
    return 7;
  }), 7);
  await assert.rejects(client.once("b", () => newToken(server, "--only").then(() => 7)),
    { ...DENIED, message: /job b ran, but/ });
});

test("a candidate retries while its session quota is used up", async (t) => {
  await cli("cert", "new", "e.pem");
  const [server] = await startCluster(t, 1, ["--tls", "e.pem"]);
  const accessToken = await newToken(server, "write", "*");
  await cli("--url", server.admin, "access", "quota", "ci", "--sessions", "1");
  const client = connect(server.url, { accessToken, onWarning: () => lease.release() });
  const lease = await client.acquire("a");
  assert.equal(await client.keepRunning("b", lease.remainingMs), 0);
});

test("a set above its session quota leaves no handle", async (t) => {
  await cli("cert", "new", "f.pem");
  const [server] = await startCluster(t, 1, ["--tls", "f.pem"]);
  const accessToken = await newToken(server, "write", "*");
  await cli("--url", server.admin, "access", "quota", "ci", "--sessions", "3");
  const client = connect(server.url, { accessToken, ttlMs: 600_000 });

  await assert.rejects(client.lockAll([..."abcdef"], assert.fail), { code: "LK-FULL" });
  await until(() => client.lockAll([..."abc"], { waitMs: 0 }, () => true).catch(() => false));
});

test("an external CA supports client certificates, and host names are verified", async (t) => {
  await issue("root");
  await issue("server", "root", "IP:127.0.0.1,DNS:peer");
  await issue("batch", "root");
  const variables = { LOCKKEEPER_TLS_PEER_NAME: "peer" };
  const [server] = await startCluster(t, 1, ["--tls", "server"], variables);
  await cli("--url", server.admin, "access", "allow", "x509:CN=batch", "write", "a");
  const accessToken = await newToken(server, "write", "a");
  writeFileSync("batch.pem", read("batch/ca.crt", "batch/tls.key", "batch/tls.crt"));
  for (const options of [{ tls: "batch" }, { tls: "batch.pem" }, { accessToken }]) {
    await assertFree(connect(server.url, options), "a");
  }
  await assert.rejects(connect(server.url, { tls: "batch/ca.crt" }).acquire("a"), DENIED);

  // This server has a certificate from the right CA, but for another name.
  const files = { key: read("batch/tls.key"), cert: read("batch/tls.crt", "batch/ca.crt") };
  const misnamed = https.createServer(files, () => assert.fail("the token was sent"));
  await once(misnamed.listen(0, "127.0.0.1"), "listening");
  t.after(() => misnamed.close());
  const client = connect(`lockkeeper://127.0.0.1:${misnamed.address().port}`, { accessToken });
  await assert.rejects(client.acquire("a"), { code: "LK-CONFIG", message: /does not match/ });

  // The certificate has the address that this name resolves to, but not the name.
  const named = connect(server.url.replace("127.0.0.1", "localhost"), { accessToken });
  await assert.rejects(named.acquire("a"), { code: "LK-CONFIG", message: /does not match/ });
});
