// Assigns a client's holds to the renewal thread, or to the event loop if that thread has failed.

import { after } from "./clock";
import { describe } from "./errors";
import { Hold } from "./hold";
import { Renewals } from "./renewals";
import type { Settings } from "./settings";
import { Thread } from "./thread";
import type { Reply, Transport } from "./transport";

/** An idle client detaches from the thread, because it may never be closed. */
const IDLE_MS = 10_000;
let lastId = 0;

export class Renewer {
  readonly #id = ++lastId;
  readonly #holds = new Map<string, Hold>();
  #thread: Thread | undefined;
  #fallback: Renewals | undefined;
  #references = 0;
  #idleMs = IDLE_MS;
  #cancelDetach = () => {};

  constructor(private readonly transport: Transport, private readonly settings: Settings) {
    transport.connections.addresses.onChange = () => this.#shareAddresses();
  }

  /** Prevents the client from detaching until the returned function is called. */
  retain(): () => void {
    this.#references++;
    this.#cancelDetach();
    return () => {
      if (--this.#references > 0) return;
      this.#cancelDetach = after(this.#idleMs, () => void this.#detach());
    };
  }

  /** Must precede a grant, because starting a thread can take longer than a short TTL. */
  async prepare(): Promise<void> {
    if (!this.#thread && !this.#fallback) this.#attach();
    await this.#thread?.ready;
  }

  /** Returns a hold that is renewed until it is stopped or lost. */
  hold(name: string, handle: string, grant: Reply): Hold {
    const drop = this.retain();
    const hold = new Hold(name, handle, grant, () => {
      this.#holds.delete(handle);
      drop();
    });
    this.#holds.set(handle, hold);
    const [{ memory }, sentAt] = [hold.state, grant.sent.monotonic];
    this.#thread?.send({ type: "renew", client: this.#id, handle, memory, sentAt });
    this.#fallback?.add(hold.state, sentAt);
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
      this.#thread.send({ type: "attach", client: this.#id, seed: this.transport.seed() });
      this.#shareAddresses();
    } catch (error) {
      this.#fallBack(describe(error));
    }
  }

  /** The thread first connects during the work, when its own lookups may already be stalled. */
  #shareAddresses(): void {
    const { known } = this.transport.connections.addresses;
    this.#thread?.send({ type: "addresses", client: this.#id, known });
  }

  async #detach(): Promise<void> {
    const thread = this.#thread;
    this.#cancelDetach();
    this.#thread = this.#fallback = undefined;
    await thread?.detach(this.#id);
  }

  #fallBack(why: string): void {
    this.settings.warn(`the renewal thread failed (${why}); renewing on the event loop, `
      + "where a long synchronous call can lose a lock");
    void this.#thread?.detach(this.#id);
    this.#thread = undefined;
    this.#fallback = new Renewals(this.transport, this.settings.intervalMs, this.#check);
    for (const { state } of this.#holds.values()) this.#fallback.add(state, -Infinity);
  }

  readonly #check = (handle: string) => void this.#holds.get(handle)?.remainingMs();
}
