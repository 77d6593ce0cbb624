// Keeps a client without TLS on one cluster, because two clusters would each grant the same lock.
//
// A handle names its cluster, and no other cluster accepts it. So it is enough to check the
// responses to requests without a handle, and to repeat one that has reached another cluster.

import dns from "node:dns/promises";
import { isIP } from "node:net";
import { now } from "./clock";
import { queryCluster } from "./cluster-id";
import { ConfigError, type LockkeeperError, UnavailableError } from "./errors";
import type { Body } from "./responses";
import type { Endpoint, Target } from "./target";
import { join } from "./waits";

const SURVEY_TIMEOUT_MS = 2_000;
const LOOKUP_TIMEOUT_MS = 1_000;
/** How long a survey's result is reused. */
const SURVEY_INTERVAL_MS = 1_000;
/** The number of digits of a cluster ID that its handles contain. */
const SHORT_ID_LENGTH = 8;

/** The short ID of the chosen cluster and one of its servers, or the reason to refuse the URL. */
interface Verdict {
  chosen?: string;
  server?: Endpoint;
  conflict?: string;
  /** Why the only cluster that responds cannot be used yet. */
  refusal?: string;
}

export const clusterOf = (handle: unknown) =>
  String(handle).replace("lkh1_", "").slice(0, SHORT_ID_LENGTH);
const isForeign = (body?: Body) => /belongs to another cluster/.test(body?.error?.message ?? "");
const labels = (endpoints: Endpoint[]) => endpoints.map(({ label }) => label).join(", ");

export class ClusterCheck {
  /** The short ID of the client's cluster. */
  #own: string | undefined;
  #latest: { known?: string; verdict: Promise<Verdict>; endedAt: number } | undefined;
  /** A server of the client's cluster. A host name alone might lead to another every time. */
  #detour: { url: string; server: Endpoint } | undefined;
  /** Why the latest survey refused a single server, if it did. */
  refusal: string | undefined;

  /** Returns the servers to fail over between. */
  endpoints({ endpoints }: Target): Endpoint[] {
    const detour = this.#detour;
    return detour && detour.url === labels(endpoints) ? [...endpoints, detour.server] : endpoints;
  }

  /** Returns whether a handle names the client's cluster. */
  isOwn({ token, files }: Target, handle: string): boolean {
    return Boolean(token ?? files) || clusterOf(handle) === this.#own;
  }

  /** Resolves to an error if `body` is a response from the wrong cluster. */
  async check(target: Target, from: Endpoint, handle: string | undefined, body: Body) {
    if (target.token || target.files) return undefined;
    if ((body.cluster ?? body.handle) !== undefined) {
      const reported = clusterOf(body.cluster ?? body.handle);
      if (reported === this.#own) return undefined;
      const verdict = await this.#survey(target, this.#own);
      this.refusal = verdict.refusal;
      if (verdict.refusal) return new UnavailableError("LK-UNREACHABLE", verdict.refusal);
      if (verdict.conflict) return new ConfigError(verdict.conflict);
      this.#own = verdict.chosen ?? reported;
      return this.#own === reported ? undefined : this.#reject(target, from, verdict);
    }
    if (!isForeign(body)) return undefined;
    const verdict = await this.#survey(target, clusterOf(handle));
    // If the handle's cluster is gone, the rejection is final.
    return verdict.chosen === clusterOf(handle) ? this.#reject(target, from, verdict) : undefined;
  }

  #reject({ endpoints }: Target, from: Endpoint, { server }: Verdict): LockkeeperError {
    const isListed = endpoints.some((it) => it.host === server?.host && it.port === server.port);
    this.#detour = server && !isListed ? { url: labels(endpoints), server } : undefined;
    return new UnavailableError("LK-UNREACHABLE", `${from.label} belongs to a different cluster, `
      + "which could grant the same locks; check `lockkeeper cluster status`");
  }

  /** Concurrent requests share one survey. */
  #survey({ endpoints }: Target, known?: string): Promise<Verdict> {
    const latest = this.#latest;
    const isRecent = latest && now() < latest.endedAt + SURVEY_INTERVAL_MS;
    if (isRecent && latest.known === known) return latest.verdict;
    const survey = this.#latest = { known, verdict: choose(endpoints, known), endedAt: Infinity };
    return survey.verdict.finally(() => (survey.endedAt = now()));
  }
}

/**
 * Queries the servers concurrently. Chooses nothing if there is only one server, or if no server
 * reports a cluster.
 *
 * A new client chooses the cluster that has more than half of the addresses, or else the only one
 * that responds. A known cluster is kept if any server still reports it. Otherwise the choice is
 * that of a new client, so that the client follows a restore, except that one address among several
 * silent ones is not enough.
 *
 * A new client refuses a single-server cluster while most addresses are silent, because they may
 * hide the real cluster. A URL with one host is exempt, because all of that host's addresses can
 * belong to one server.
 */
async function choose(endpoints: Endpoint[], known?: string): Promise<Verdict> {
  const resolved = (await Promise.all(endpoints.map(resolve))).flat();
  const all = [...new Map(resolved.map((it) => [`${it.host} ${it.port}`, it])).values()];
  if (all.length < 2) return {};
  const clusters = new Map<string, Endpoint[]>();
  const isKnown = (id: string) => id.slice(-SHORT_ID_LENGTH) === known;
  const isMajority = (servers: Endpoint[]) => 2 * servers.length > all.length;
  let [silent, hasSingleServer] = [all.length, false];
  const probes = all.map((server) => ({ server, ...queryCluster(server) }));
  await join(new Promise<unknown>((end) => {
    void Promise.all(probes.map(async ({ server, result }) => {
      const status = await result;
      if (status) silent -= 1;
      if (!status?.id) return;
      const { id, members } = status;
      hasSingleServer ||= members === 1;
      const servers = [...clusters.get(id) ?? [], server];
      clusters.set(id, servers);
      if (known === undefined ? isMajority(servers) : isKnown(id)) end(id);
    })).then(end);
  }), SURVEY_TIMEOUT_MS);
  probes.forEach(({ cancel }) => cancel());

  const votes = [...clusters];
  const mayBeStray = !known && endpoints.length > 1 && hasSingleServer && 2 * silent > all.length;
  if (votes.length === 1 && mayBeStray) {
    return { refusal: `${labels(votes[0]![1])} is a single-server cluster, and most addresses in `
      + "the URL are silent, so another cluster could grant the same locks; start the other "
      + "servers, or list only this one in the URL if it is the whole cluster" };
  }
  const isUnopposed = (servers: Endpoint[]) => votes.length === 1 && (!known || servers.length > 1);
  const winner = votes.find(([id]) => isKnown(id))
    ?? votes.find(([, servers]) => isMajority(servers) || isUnopposed(servers));
  if (winner) return { chosen: winner[0].slice(-SHORT_ID_LENGTH), server: winner[1][0] };
  if (votes.length === 0) return {};
  if (known) return { chosen: known };
  const list = votes.map(([id, servers]) => `${labels(servers)} (cluster ${id})`).join("; ");
  return { conflict: "the servers in this URL belong to different clusters, which could each grant "
    + `the same lock: ${list}. List only one cluster in the URL` };
}

/**
 * A name that fails to resolve counts as one server. IPv4 is preferred, because a name with both
 * families would count each server twice.
 */
async function resolve(endpoint: Endpoint): Promise<Endpoint[]> {
  if (isIP(endpoint.host)) return [endpoint];
  const lookup = dns.lookup(endpoint.host, { all: true }).catch(() => undefined);
  const found = await join(lookup, LOOKUP_TIMEOUT_MS) ?? [];
  const ipv4 = found.filter(({ family }) => family === 4);
  const servers = (ipv4.length > 0 ? ipv4 : found).map(({ address }) => (
    { label: `${endpoint.label} (${address})`, host: address, port: endpoint.port }));
  return servers.length > 0 ? servers : [endpoint];
}
