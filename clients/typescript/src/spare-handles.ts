// Opens the handles for the later locks of a set together with its first one, which saves a commit.

import { Acquisition } from "./acquisition";
import type { Call } from "./call";
import { onAbort, race } from "./waits";

/** Bounds the unused handles of a client, because each one is a session. */
const SPARES_MAX = 1_000;
/** How long a request for a handle may outlast its set. An abandoned handle expires. */
const LINGER_MS = 250;

type Opening = Promise<string | undefined>;

export class SpareHandles {
  readonly #opening: Opening[] = [];
  readonly #abandoned = new AbortController();
  readonly #unsubscribe: () => void;

  constructor(private readonly call: Call, count: number) {
    this.#unsubscribe = onAbort(call.signal, () => this.#abandoned.abort());
    const own = { ...call, signal: this.#abandoned.signal };

    while (this.#opening.length < count && call.spares.size < SPARES_MAX) {
      const opening = new Acquisition(own, "acquire", {}).openSpare();
      this.#opening.push(opening);
      call.spares.add(opening);
    }
  }

  /** Resolves to an unused handle, which may have expired, or to undefined. */
  readonly take = async (signal: AbortSignal): Opening => {
    const opening = this.#next();
    try {
      return opening && await race(opening, Infinity, signal);
    } catch (error) {
      void this.#release(opening);
      throw error;
    }
  };

  /** Releases the unused handles in the background. */
  release(): void {
    while (this.#opening.length > 0) void this.#release(this.#next());
  }

  close(): void {
    const opened = Promise.all(this.#opening);
    this.release();
    this.#unsubscribe();
    void race(opened, LINGER_MS).then(() => this.#abandoned.abort());
  }

  #next(): Opening | undefined {
    const opening = this.#opening.shift();
    if (opening) this.call.spares.delete(opening);
    return opening;
  }

  async #release(opening: Opening | undefined): Promise<void> {
    const handle = await opening;
    if (handle) await this.call.cleanup.release(handle);
  }
}
