// Checks locks through the npm package consul: node locks.js HOST:PORT.
import { once } from "node:events";
import { inspect, isDeepStrictEqual } from "node:util";

import Consul from "consul";

const key = "locks/a";
const unknownSession = "11111111-2222-3333-4444-555555555555";

/** @type {(name: string, got: unknown, want: unknown) => void} */
const check = (name, got, want) => {
  const failure = `FAILED ${name}: got ${inspect(got)}, want ${inspect(want)}`;
  console.log(isDeepStrictEqual(got, want) ? `ok ${name}` : failure);
};

const [host, port] = process.argv[2].split(":");
const client = new Consul({ host, port: Number(port) });
const { kv, session, status, transaction } = client;

/** @type {(id: string) => Promise<boolean>} The package returns undefined for a refusal. */
const acquire = async (id) => Boolean(await kv.set({ key, value: "value", acquire: id }));

// The package's type for a key omits the session.
const read = async () =>
  /** @type {{ ModifyIndex: number, Session?: string }} */ (await kv.get(key));

const first = (await session.create({ ttl: "60s", behavior: "delete", lockdelay: "1s" })).ID;
const second = (await session.create({ ttl: "60s" })).ID;
const { TTL, Behavior, LockDelay } = await session.get(first);
check("session has its settings", [TTL, Behavior, LockDelay], ["60s", "delete", 1e9]);
check("session is renewed", (await session.renew(first))[0].ID, first);

check("free key is acquired", await acquire(first), true);
check("held key is refused", await acquire(second), false);
check("key shows its holder", (await read()).Session, first);

const watch = client.watch({ method: kv.get, options: { key } });
/** @type {() => Promise<string | undefined>} */
const nextHolder = async () =>
  (await once(watch, "change", { signal: AbortSignal.timeout(10_000) }))[0].Session;
check("watch reports the holder", await nextHolder(), first);
const afterRelease = nextHolder();
check("key is released", await kv.set({ key, value: "", release: first }), true);
check("watch reports the release", await afterRelease, undefined);
watch.end();

const error = await acquire(unknownSession).catch(String);
check("unknown session is an error", String(error).includes("invalid session"), true);
check("next session acquires", await acquire(second), true);
await session.destroy(second);
const free = await read();
check("destruction releases the key", free.Session, undefined);

check("missing key is undefined", await kv.get("locks/b"), undefined);
check("cas accepts ModifyIndex", await kv.set({ key, value: "1", cas: free.ModifyIndex }), true);
// @ts-expect-error: The package's type declares an object, but its code requires an array.
const { Results } = await transaction.create([{ KV: { Verb: "get", Key: key } }]);
check("transaction reads", Results?.[0].KV.Value, "MQ==");
check("leader is the only peer", await status.peers(), [await status.leader()]);
