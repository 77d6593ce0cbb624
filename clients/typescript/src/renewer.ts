// Assigns a client's handles and requests to the renewal thread, or to the event loop if that
// thread has failed.

import { after, now } from "./clock";
import { describe } from "./errors";
import { Hold } from "./hold";
import { LeaseState } from "./lease-state";
import { Renewals } from "./renewals";
import type { Settings } from "./settings";
import { Thread } from "./thread";
import type { Transport } from "./transport";

/** An idle client detaches from the thread, because it may never be closed. */
const IDLE_MS = 10_000;
let lastId = 0;

export class Renewer {
  readonly #id = ++lastId;
  /** The handles that are being renewed, each with the function that drops its reference. */
  readonly #states = new Map<LeaseState, () => void>();
  readonly #holds = new Map<string, Hold>();
  #thread: Thread | undefined;
  #fallback: Renewals | undefined;
  #references = 0;
  #idleMs = IDLE_MS;
  #cancelDetach = () => {};

  constructor(private readonly transport: Transport, private readonly settings: Settings) {}

  /** Prevents the client from detaching until the returned function is called. */
  retain(): () => void {
    this.#references++;
    this.#cancelDetach();
    return () => {
      if (--this.#references > 0) return;
      this.#cancelDetach = after(this.#idleMs, () => void this.#detach());
    };
  }

  /** Must precede `start`, because starting a thread can take longer than a short TTL. */
  async prepare(): Promise<void> {
    if (!this.#thread && !this.#fallback) this.#attach();
    await this.#thread?.ready;
  }

  /** Renews a handle until it is stopped or lost. */
  start(handle: string): LeaseState {
    const [state, sentAt] = [new LeaseState(handle), now()];
    this.#states.set(state, this.retain());
    this.#thread?.send({ type: "renew", client: this.#id, handle, memory: state.memory, sentAt });
    this.#fallback?.add(state, sentAt);
    return state;
  }

  stop(state: LeaseState): void {
    const drop = this.#states.get(state);
    if (!drop) return;
    state.set("stopped");
    this.#states.delete(state);
    this.#holds.delete(state.handle);
    drop();
  }

  /** Claims a granted handle. The hold is then responsible for stopping its renewals. */
  hold(name: string, token: number, state: LeaseState): Hold {
    const hold = new Hold(name, token, state, () => this.stop(state));
    this.#holds.set(state.handle, hold);
    hold.watchDeadline();
    return hold;
  }

  /** Detaches as soon as all calls and holds have ended. */
  async close(): Promise<void> {
    this.#idleMs = 0;
    if (this.#references === 0) await this.#detach();
  }

  #attach(): void {
    try {
      this.#thread = Thread.attach(this.#id, (notice) => {
        if (notice.type === "changed") this.#check(notice.handle);
        if (notice.type === "warning") this.settings.warn(notice.message);
        if (notice.type === "failed") this.#fallBack(notice.why);
      });
      this.#thread.send({ type: "attach", client: this.#id, seed: this.transport.failover.seed() });
      this.transport.failover.relay = { post: this.#thread.post.bind(this.#thread, this.#id) };
    } catch (error) {
      this.#fallBack(describe(error));
    }
  }

  async #detach(): Promise<void> {
    const thread = this.#thread;
    this.#cancelDetach();
    this.#thread = this.#fallback = this.transport.failover.relay = undefined;
    await thread?.detach(this.#id);
  }

  #fallBack(why: string): void {
    this.settings.warn(`the renewal thread failed (${why}); renewing on the event loop, `
      + "where a long synchronous call can lose a lock");
    void this.#thread?.detach(this.#id);
    this.#thread = this.transport.failover.relay = undefined;
    this.#fallback = new Renewals(this.transport, this.settings.intervalMs, this.#check);
    for (const state of this.#states.keys()) this.#fallback.add(state, -Infinity);
  }

  readonly #check = (handle: string) => void this.#holds.get(handle)?.remainingMs();
}
