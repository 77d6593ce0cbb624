// Combines concurrent calls into few requests. This needs no timer, because the calls that one
// response has answered resume together.

import type { Attempt, Exchange, Failover } from "./failover";

/** The leader waits for a call that is held back, which also delays those that have been sent. */
const SENDERS_MAX = 8;
const CALLS_MAX = 256;
/** Leaves room for the last call and the envelopes within the servers' limit of 64 KiB. */
const BYTES_MAX = 48 << 10;
const CALL_BYTES_MAX = 4 << 10;

interface Queued {
  attempt: Attempt;
  bytes: number;
  settle: (exchange: Exchange | Promise<Exchange>) => void;
}

export class Batches {
  readonly #queue = new Set<Queued>();
  #senders = 0;

  constructor(private readonly failover: Failover) {}

  /** Never resolves if the attempt's signal is aborted before it is sent. */
  post(attempt: Attempt): Promise<Exchange> {
    const bytes = Buffer.byteLength(attempt.body);
    if (attempt.waitMs > 1 || bytes > CALL_BYTES_MAX) return this.failover.post(attempt);
    return new Promise((settle) => {
      this.#queue.add({ attempt, bytes, settle });
      // Otherwise, a sender is about to take the queue, or all of them are busy.
      if (this.#queue.size % CALLS_MAX === 1 && this.#senders < SENDERS_MAX) void this.#drain();
    });
  }

  async #drain(): Promise<void> {
    this.#senders++;
    // Calls that resume together are then all in the queue.
    await Promise.resolve();
    for (let batch = this.#take(); batch[0]; batch = this.#take()) {
      if (batch.length === 1) batch[0].settle(await this.failover.post(batch[0].attempt));
      else await this.#postBatch(batch);
    }
    this.#senders--;
  }

  #take(): Queued[] {
    const batch = [];
    let bytes = 0;
    for (const call of this.#queue) {
      if (batch.length === CALLS_MAX || bytes >= BYTES_MAX) break;
      this.#queue.delete(call);
      if (call.attempt.signal?.aborted) continue;
      batch.push(call);
      bytes += call.bytes;
    }
    return batch;
  }

  async #postBatch(batch: Queued[]): Promise<void> {
    const calls = batch.map(({ attempt }) => `{"route":"${attempt.route}","body":${attempt.body}}`);
    const timeoutMs = Math.max(...batch.map((call) => call.attempt.timeoutMs));
    const body = `{"calls":[${calls.join()}]}`;
    const whole = await this.failover.post({ route: "batch", body, waitMs: 0, timeoutMs });
    batch.forEach((call, index) => {
      const { status, body = {} } = whole.body.results?.[index] ?? whole;
      const exchange = { ...whole, status, body };
      if (exchange.status !== 400 && exchange.status !== 413) return call.settle(exchange);
      // The cause may be the batch itself, such as the size of its response.
      call.settle(this.failover.post(call.attempt).then((alone) => (
        { ...alone, isCopied: alone.isCopied || whole.isCopied })));
    });
  }
}
