// Renews all of a client's handles together.

import { after, now } from "./clock";
import type { LeaseState } from "./lease-state";
import type { Reply, Transport } from "./transport";

export class Renewals {
  /** The leases without a renewal in progress. A stalled request does not delay these. */
  readonly #idle = new Set<LeaseState>();
  #dueAt = Infinity;
  #cancelTimer = () => {};

  /** @param onChange Called after a server has reported a loss or a revocation. */
  constructor(
    readonly transport: Transport,
    private readonly intervalMs: number,
    private readonly onChange: (handle: string) => void,
  ) {}

  /** Renews `lease` until it is stopped or lost. Its last request was sent at `sentAt`. */
  add(lease: LeaseState, sentAt: number): void {
    this.#idle.add(lease);
    const dueAt = sentAt + this.intervalMs;
    if (dueAt >= this.#dueAt) return;
    this.#dueAt = dueAt;
    this.#cancelTimer();
    this.#cancelTimer = after(dueAt - now(), () => this.#renew());
  }

  #renew(): void {
    const leases = [...this.#idle].filter((lease) => lease.needsRenewal());
    this.#idle.clear();
    this.#dueAt = Infinity;
    for (const lease of leases) {
      if (lease.isPolled()) this.add(lease, now());
      else this.#send(lease);
    }
  }

  #send(lease: LeaseState): void {
    const { handle } = lease;
    const shouldRepeat = (reply: Reply) => {
      // A late reply must not revive a lease, even if no check has seen its expiry.
      if (!lease.needsRenewal()) return false;
      if (!lease.applyRenewal(reply)) return true;
      if (reply.error) this.onChange(handle);
      this.add(lease, reply.sent.monotonic);
      return false;
    };
    const body = () => ({ handle });
    void this.transport.send({ route: "renew", body, until: Infinity, shouldRepeat });
  }
}
