// Runs three servers in separate network namespaces, which the bridge of network.sh connects.
import { mkdir } from "node:fs/promises";
import { Server } from "./server.js";
import { waitFor } from "./wait.js";

const IDS = [1, 2, 3];

export class Cluster extends Server {
  /** The process of each server, by its ID. */
  processes = {};

  /** `subnet` is a number that no other test uses. */
  static async start(t, subnet, env = {}) {
    const cluster = new Cluster();
    await cluster.prepare(t, env);
    cluster.host = (id) => `10.77.${subnet}.${id}`;
    await Promise.all(IDS.map((id) => cluster.#startServer(id)));
    for (const id of IDS) {
      const url = `unix:${cluster.directory}/${id}/admin.sock`;
      const health = () => cluster.run("health", "--url", url);
      await waitFor(`server ${id}`, () => health().then(() => true, () => false));
    }
    await cluster.addUsers(IDS.map((id) => `${cluster.host(id)}:2379`), "1");
    return cluster;
  }

  async #startServer(id) {
    await mkdir(`${this.directory}/${id}`, { recursive: true });
    const members = IDS.map((it) => `${it}=${this.host(it)}:2380`).join();
    const script = 'echo isolated && read -r _ && exec "$@"';
    const server = this.spawn(["unshare", "--net", "sh", "-c", script, "sh", "lockkeeper", "server",
      "--id", `${id}`, "--cluster", members, "--data-dir", `${this.directory}/${id}`, "--tls",
      "cluster.pem", "--listen", `${this.host(id)}:2379`,
      "--listen-peer", `${this.host(id)}:2380`]);
    this.processes[id] = server;
    await server.printed(/isolated/);
    const link = `port${server.pid} up master switch type veth peer eth0 netns ${server.pid}`;
    await this.#ip(process.env.SWITCH, `link add ${link}`);
    await this.#ip(server.pid, "link set eth0 up");
    await this.#ip(server.pid, `address add ${this.host(id)}/16 dev eth0`);
    server.stdin.write("\n");
  }

  /** Runs `ip` in the namespace of a process. */
  #ip(pid, line) {
    return this.execute(["nsenter", "--net", "--target", `${pid}`, "ip", ...line.split(" ")]);
  }

  /** Silently drops, or again delivers, the packets between a server and its peers. */
  async setPartitioned(id, isPartitioned) {
    for (const peer of IDS.filter((it) => it !== id)) {
      for (const [from, to] of [[id, peer], [peer, id]]) {
        const entry = `${this.host(to)} dev eth0`;
        const line = isPartitioned ? `replace ${entry} lladdr 2:0:0:0:0:1` : `delete ${entry}`;
        await this.#ip(this.processes[from].pid, `neighbour ${line}`);
      }
    }
  }
}
