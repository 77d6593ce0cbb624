// Resolves the servers' host names without depending on libuv's thread pool.
//
// `dns.lookup` runs in that pool, which all threads share and the application can fill. Every new
// connection still starts a lookup, but uses the previous addresses if the result is late. The
// resolver that needs no pool is no alternative, because it ignores /etc/hosts and search domains.

import dns, { type LookupAddress } from "node:dns";
import { isIP, type LookupFunction } from "node:net";
import { now } from "./clock";
import type { Target } from "./target";
import { race } from "./waits";

const LOOKUP_WAIT_MS = 50;
const REFRESH_INTERVAL_MS = 30_000;
/** The hints of `net.connect`. */
const HINTS = process.platform === "win32" ? 0 : dns.ADDRCONFIG;

export class Addresses {
  /** The result of each host's last successful lookup. */
  #known = new Map<string, LookupAddress[]>();
  readonly #lookups = new Map<string, Promise<LookupAddress[]>>();
  #refreshedAt = -Infinity;

  /** Resolves all servers in the background, so that their addresses are known at a failover. */
  refresh({ endpoints }: Target): void {
    if (now() - this.#refreshedAt < REFRESH_INTERVAL_MS) return;
    this.#refreshedAt = now();
    const hosts = endpoints.map(({ host }) => host).filter((host) => !isIP(host));
    this.#known = new Map([...this.#known].filter(([host]) => hosts.includes(host)));
    for (const host of hosts) this.#resolve(host).catch(() => {});
  }

  /** Returns whether a host has no other address to fail over to. */
  isAlone(host: string): boolean {
    return (this.#known.get(host)?.length ?? 1) === 1;
  }

  /** Returns the `lookup` option of a socket. Each round starts with another address. */
  lookup(round: number): LookupFunction {
    return (host, { all }, callback) => {
      const fresh = this.#resolve(host);
      race(fresh, LOOKUP_WAIT_MS).then((found) => found ?? this.#known.get(host) ?? fresh).then(
        (found) => {
          const rotated = found.map((_, index) => found[(round + index) % found.length]!);
          callback(null, all ? rotated : rotated[0]!.address, rotated[0]!.family);
        },
        (error) => callback(error, []));
    };
  }

  #resolve(host: string): Promise<LookupAddress[]> {
    const lookup = this.#lookups.get(host) ?? new Promise<LookupAddress[]>((resolve, reject) => {
      dns.lookup(host, { all: true, hints: HINTS }, (error, found) => {
        if (error) return reject(error);
        // The order of a DNS response can change with every query.
        found.sort((a, b) => a.family - b.family || a.address.localeCompare(b.address));
        this.#known.set(host, found);
        resolve(found);
      });
    }).finally(() => this.#lookups.delete(host));
    this.#lookups.set(host, lookup);
    return lookup;
  }
}
