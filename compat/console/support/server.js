// Runs a server with TLS and access tokens, and the commands that use it.
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdir, mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { promisify } from "node:util";
import { PATIENCE_MS, waitFor } from "./wait.js";

export class Server {
  #children = [];
  /** The access token of each user. */
  tokens = {};

  /** Starts a server that stops, with all its clients, when the test `t` ends. */
  static async start(t, flags = [], env = {}) {
    const server = new Server();
    await server.prepare(t, env);
    await mkdir(server.directory + "/data");
    server.process = server.spawn(["lockkeeper", "server", "--data-dir", server.directory + "/data",
      "--listen", "127.0.0.1:0", "--listen-peer", "127.0.0.1:0", "--tls", "cluster.pem", ...flags]);
    const [, address] = await server.process.printed(/serving clients.*addresses=([\d.:]+)/);
    await server.addUsers([address], "data");
    return server;
  }

  async prepare(t, env) {
    this.directory = await mkdtemp(`${tmpdir()}/server-`);
    this.env = { ...process.env, ...env };
    t.after(() => this.#stop());
    await this.run("cert", "new", "cluster.pem");
  }

  /** Creates the users through the socket in the directory `data`. */
  async addUsers(addresses, data) {
    this.addresses = addresses;
    this.url = `https://${addresses[0]}/`;
    const admin = ["--url", `unix:${this.directory}/${data}/admin.sock`, "access", "token"];
    for (const [user, right] of Object.entries({ alice: "operate", ci: "write", viewer: "read" })) {
      [this.tokens[user]] = (await this.run(...admin, user, right, "*")).match(/lk1_[\w-]+/);
    }
    this.env.LOCKKEEPER_URL = this.clientUrl("ci");
  }

  /** Kills the processes. Their descendants end when their standard input closes. */
  async #stop() {
    for (const child of this.#children.reverse()) {
      child.stdin.destroy();
      child.kill("SIGKILL");
      await child.exited;
      child.stdout.destroy();
      child.stderr.destroy();
    }
    await rm(this.directory, { recursive: true });
  }

  clientUrl(user) {
    return `lockkeeper://${this.tokens[user]}@${this.addresses.join()}`;
  }

  /** Runs a program to its end, and returns its output. */
  async execute([program, ...words], env = {}) {
    const options = { cwd: this.directory, env: { ...this.env, ...env }, timeout: PATIENCE_MS };
    return (await promisify(execFile)(program, words, options)).stdout;
  }

  /** Runs `lockkeeper` as a user, and returns its exit code and its output. */
  runAs(user, ...words) {
    const env = { LOCKKEEPER_URL: this.clientUrl(user) };
    return this.execute(["lockkeeper", ...words], env).then(
      (stdout) => ({ code: 0, stdout }),
      ({ code, stdout, stderr }) => ({ code, stdout, stderr }));
  }

  /** Starts `lockkeeper ui`, and returns its link. */
  async ui(user, ...words) {
    const variable = `LOCKKEEPER_URL=${this.clientUrl(user)}`;
    const ui = this.spawn(["env", variable, "lockkeeper", "ui", "--no-open", ...words]);
    return (await ui.printed(/http:\S+\/(?=\n)/))[0];
  }

  run(...words) {
    return this.execute(["lockkeeper", ...words]);
  }

  /** Starts a program in the background. */
  spawn([program, ...words]) {
    const child = spawn(program, words, { cwd: this.directory, env: this.env });
    let output = "";
    for (const stream of [child.stdout, child.stderr]) stream.on("data", (it) => (output += it));
    child.exited = once(child, "exit");
    child.printed = (pattern) =>
      waitFor(pattern, () => output.match(pattern)).catch((cause) => {
        throw new Error(`${program} printed: ${output}`, { cause });
      });
    this.#children.push(child);
    return child;
  }

  async who(name) {
    return JSON.parse(await this.run("who", "-o", "json", "--", name));
  }
}
