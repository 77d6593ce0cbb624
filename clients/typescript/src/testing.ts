// A real server for an application's tests.

import { execFile, spawn } from "node:child_process";
import { mkdtemp } from "node:fs/promises";
import type { Socket } from "node:net";
import { tmpdir } from "node:os";
import path from "node:path";
import { promisify } from "node:util";
import { type Client, connect } from "./client";
import { ConfigError } from "./errors";
import type { ClientOptions } from "./types";
import { join } from "./waits";

const TIMEOUT_MS = 60_000;
/** Runs the server until the input is closed, which also happens if Node.js is killed. */
const SUPERVISOR = `exec 3<&0
"$1" dev --listen 127.0.0.1:0 2>&1 & server=$!
(read -r line <&3; kill -KILL "$server") & reader=$!
trap '' PIPE; wait "$server"; kill "$reader"; rm -rf "$2"`;

export interface TestServer extends AsyncDisposable {
  readonly url: string;
  /** Returns a new client, which is closed when the server stops. */
  connect(options?: ClientOptions): Client;
  /** Runs the `lockkeeper` command against the server, and returns its output. */
  run(...args: string[]): Promise<string>;
  /** Releases a lock by force. Its holders notice the loss at their next renewal. */
  loseLock(name: string): Promise<void>;
  stop(): Promise<void>;
}

/** Starts a server on a free loopback port. The default binary is `LOCKKEEPER_BIN` or on `PATH`. */
export async function startServer(options: { binary?: string } = {}): Promise<TestServer> {
  const binary = options.binary ?? (process.env.LOCKKEEPER_BIN || "lockkeeper");
  const variables = Object.entries(process.env).filter(([name]) => !name.startsWith("LOCKKEEPER_"));
  const env = Object.fromEntries(variables);
  const { url, kill } = await launch(binary, env);
  const clients: Client[] = [];
  const run = async (...args: string[]) => {
    const settings = { env, timeout: TIMEOUT_MS };
    return (await promisify(execFile)(binary, ["--url", url, ...args], settings)).stdout;
  };
  const stop = async () => {
    await Promise.all(clients.splice(0).map((client) => client.close()));
    await kill();
  };
  return {
    url, run, stop, [Symbol.asyncDispose]: stop,
    connect(options) {
      const client = connect(url, options);
      clients.push(client);
      return client;
    },
    async loseLock(name) {
      const output = await run("-o", "json", "who", "--", name);
      const { holders } = JSON.parse(output) as { holders?: { token: number }[] };
      if (!holders?.length) throw new Error(`cannot lose ${name}, because it is not held`);
      for (const { token } of holders) {
        await run("unlock", "--if-token", String(token), "--now", "--yes", "--", name);
      }
    },
  };
}

async function launch(binary: string, env: NodeJS.ProcessEnv) {
  const directory = await mkdtemp(path.join(tmpdir(), "lockkeeper-"));
  const child = spawn("/bin/sh", ["-c", SUPERVISOR, "sh", binary, directory],
    { env: { ...env, TMPDIR: directory }, detached: true, stdio: ["pipe", "pipe", "ignore"] });
  [child, child.stdin as Socket, child.stdout as Socket].forEach((handle) => handle.unref());
  const exited = new Promise((resolve) => child.on("error", resolve).on("close", resolve));
  const kill = () => {
    child.stdin.destroy();
    return join(exited, TIMEOUT_MS);
  };
  let log = "";
  const started = new Promise<string>((resolve) => child.stdout.on("data", (chunk: Buffer) => {
    log = log.slice(-4_096) + chunk.toString();
    const url = /(lockkeeper:\/\/\S+)\n/.exec(log)?.[1];
    if (url) resolve(url);
  }));
  const url = await join(Promise.race([started, exited.then(() => undefined)]), TIMEOUT_MS);
  if (url) return { url, kill };
  await kill();
  throw new ConfigError("cannot start a Lockkeeper server; put the lockkeeper binary on the PATH, "
    + `or set LOCKKEEPER_BIN: ${log.trim()}`);
}
