import { execFile } from "node:child_process";
import { once } from "node:events";
import net from "node:net";
import { promisify } from "node:util";
import { start, temporaryDirectory, until } from "./common.mjs";

export async function run(command, args, options) {
  const { stdout } = await promisify(execFile)(command, args, options);
  return stdout;
}

export const cli = (...args) => run(process.env.LOCKKEEPER_BIN, args);

export async function newToken({ admin }, ...args) {
  return /lk1_[\w-]+/.exec(await cli("--url", admin, "access", "token", "ci", ...args))[0];
}

async function freeAddresses(count) {
  const listeners = Array.from({ length: count }, () => net.createServer().listen(0, "127.0.0.1"));
  await Promise.all(listeners.map((listener) => once(listener, "listening")));
  const addresses = listeners.map((listener) => `127.0.0.1:${listener.address().port}`);
  await Promise.all(listeners.map((listener) => once(listener.close(), "close")));
  return addresses;
}

/** Starts `size` servers, and waits until they are ready. */
export async function startCluster(t, size, args = [], variables = {}) {
  const addresses = await freeAddresses(2 * size);
  const peers = addresses.splice(size);
  const members = peers.map((peer, index) => `${index + 1}=${peer}`).join(",");
  const insecure = args.includes("--tls") ? [] : ["--insecure"];
  const servers = addresses.map((address, index) => {
    const directory = temporaryDirectory();
    const child = start(t, process.env.LOCKKEEPER_BIN, [
      "server", "--id", index + 1, "--data-dir", directory, "--listen", address,
      "--listen-peer", peers[index], "--cluster", members, ...insecure, ...args,
    ], { env: { ...process.env, ...variables } });
    const admin = `unix:${directory}/admin.sock`;
    return Object.assign(child, { address, admin, url: `lockkeeper://${address}` });
  });
  for (const server of servers) {
    const isReady = () => fetch(`http://${server.address}/readyz`).then((it) => it.ok, () => false);
    await until(isReady).catch(() => Promise.reject(new Error(server.output)));
  }
  return servers;
}
