// The matrix generator for Lockkeeper's TypeScript client and for the npm package etcd3.
// See bench/README.md.

import { createInterface } from "node:readline";

const PERMITS = 4;
const idle = () => {};
const closing = (client, work) => work(client).finally(() => client.close());

const CLIENTS = {
  async lockkeeper(url) {
    const { connect } = await import("lockkeeper");
    const client = connect(url);
    const prepare = async ({ feature, size, prefix }, worker) => {
      const names = Array.from({ length: size }, (_, number) => `${prefix}/${number}`);
      const result = "x".repeat(size);
      return {
        connects: () => closing(connect(url), (it) => it.lock(`${prefix}/${worker}`, idle)),
        locks: () => client.lock(`${prefix}/${worker}`, idle),
        handovers: () => client.lock(prefix, idle),
        readers: () => client.lock(prefix, { mode: "shared" }, idle),
        semaphores: () => client.lock(prefix, { permits: PERMITS }, idle),
        sets: () => client.lockAll(names, idle),
        jobs: () => client.once(`${prefix}/${crypto.randomUUID()}`, () => "done"),
        replays: () => client.once(prefix, () => result),
      }[feature];
    };
    return { client, prepare };
  },

  async etcd3(url) {
    const { Etcd3 } = await import("etcd3");
    const connect = () => new Etcd3({ hosts: url.split("://")[1].split(",") });
    const client = connect();
    const putIf = async (key, value, revision) => {
      const put = client.put(key).value(value);
      const response = await client.if(key, "Mod", "==", revision).then(put).commit();
      if (!response.succeeded) throw new Error(`another worker has changed ${key}`);
      return response.header.revision;
    };
    const job = async (key) => putIf(key, "done", await putIf(key, "running", 0));
    const prepare = async ({ feature, size, prefix }, worker) => {
      if (feature === "replays") await client.put(prefix).value("x".repeat(size));
      return {
        connects: () => closing(connect(), (it) => it.lock(`${prefix}/${worker}`).do(idle)),
        locks: () => client.lock(`${prefix}/${worker}`).do(idle),
        jobs: () => job(`${prefix}/${crypto.randomUUID()}`),
        replays: () => client.get(prefix).string(),
      }[feature];
    };
    return { client, prepare };
  },
};

const { client, prepare } = await CLIENTS[process.argv[2]](process.argv[3]);
for await (const line of createInterface({ input: process.stdin })) {
  const [, feature, workers, size, prefix, seconds] = line.split(" ");
  const request = { feature, size: Number(size), prefix };
  const prepared = Array.from({ length: Number(workers) }, (_, worker) => prepare(request, worker));
  const operations = await Promise.all(prepared);
  const start = performance.now();
  const elapsed = () => (performance.now() - start) / 1_000;
  let count = 0;
  await Promise.all(operations.map(async (operation) => {
    for (; elapsed() < Number(seconds); count++) await operation();
  }));
  console.log(`${count} ${elapsed()}`);
}
await client.close();
