// Starts and stops the renewal thread, which all clients share.

import { Worker } from "node:worker_threads";
import { after, now } from "./clock";
import type { HttpResponse } from "./connections";
import { describe } from "./errors";
import type { Command, Notice, Post } from "./worker";
import { source } from "./worker-source";

const START_TIMEOUT_MS = 10_000;
/** The application's preloads, in its arguments or in NODE_OPTIONS, must not run again. */
const OPTIONS = { eval: true, execArgv: [], env: {}, stdout: true, stderr: true };

export type Listener = (notice: Notice | { type: "failed"; why: string }) => void;

type Result = { response?: HttpResponse; error?: object };

export class Thread {
  static #current: Thread | undefined;
  /** Resolves when the thread can renew locks, or has stopped. */
  readonly ready: Promise<void>;
  readonly #clients = new Map<number, Listener>();
  readonly #requests = new Map<number, (result: Result) => void>();
  readonly #startedAt = now();
  readonly #worker = new Worker(source, OPTIONS);
  #endStartup = () => {};
  #lastRequest = 0;

  /** Starts the thread if necessary. Throws if threads are unavailable. */
  static attach(client: number, listener: Listener): Thread {
    const thread = Thread.#current ??= new Thread();
    thread.#clients.set(client, listener);
    return thread;
  }

  private constructor() {
    this.#worker
      .on("message", (notice: Notice) => this.#receive(notice))
      .on("error", (error) => this.#fail(describe(error)))
      .on("exit", () => this.#fail("it has exited"))
      .unref();
    const cancel = after(START_TIMEOUT_MS, () => this.#fail("it did not start in time"));
    this.ready = new Promise<void>((resolve) => (this.#endStartup = resolve)).then(cancel);
  }

  send(command: Command): void {
    this.#worker.postMessage(command);
  }

  /** Sends a request on a client's connections. Rejects if the thread stops meanwhile. */
  post(client: number, ...[target, endpoint, request]: Post): Promise<HttpResponse | undefined> {
    const id = ++this.#lastRequest;
    // The signal only lets the process exit, which the thread's sockets do not prevent.
    const post: Post = [target, endpoint, { ...request, signal: undefined }];
    this.send({ type: "post", client, id, post });
    return new Promise((resolve, reject) => this.#requests.set(id, ({ response, error }) => {
      this.#requests.delete(id);
      if (error) reject(error);
      else resolve(response);
    }));
  }

  async detach(client: number): Promise<void> {
    this.send({ type: "detach", client });
    this.#clients.delete(client);
    if (this.#clients.size === 0) await this.#stop();
  }

  #receive(notice: Notice): void {
    if (notice.type === "response") this.#requests.get(notice.id)?.(notice);
    else if (notice.type !== "ready") this.#clients.get(notice.client)?.(notice);
    else if (this.#startedAt <= notice.at && notice.at <= now()) this.#endStartup();
    else this.#fail("its clock differs from the application's");
  }

  #fail(why: string): void {
    this.#clients.forEach((listener) => listener({ type: "failed", why }));
    this.#clients.clear();
    void this.#stop();
  }

  async #stop(): Promise<void> {
    if (Thread.#current !== this) return;
    Thread.#current = undefined;
    this.#endStartup();
    this.#requests.forEach((settle) => settle({ error: new Error("the renewal thread stopped") }));
    await this.#worker.terminate();
  }
}
