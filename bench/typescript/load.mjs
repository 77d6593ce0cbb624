// The load generator for Lockkeeper's TypeScript client and for the npm package etcd3. It has the
// options and the output of bench/driver. All workers share one client that lists all servers.

import { parseArgs } from "node:util";

const WARM_UP_MS = 2_000;
const REPLAY_KEY = "bench/replay";
const NAMES = ["ports", "seconds", "workers", "contended", "once", "replay"];
const { values, positionals: [service] } = parseArgs({
  allowPositionals: true,
  options: Object.fromEntries(NAMES.map((name) => [name, { type: "string" }])),
});
const hosts = values.ports.split(",").map((port) => `127.0.0.1:${port}`);

const SERVICES = {
  async "lockkeeper-client"() {
    const { connect } = await import("lockkeeper");
    const client = connect(`lockkeeper://${hosts.join()}`);
    const once = (key) => client.once(key, () => "done");
    return { client, lock: (name) => client.lock(name, () => {}), once, replay: once };
  },
  async "etcd-client"() {
    const { Etcd3 } = await import("etcd3");
    const client = new Etcd3({ hosts });
    await client.put(REPLAY_KEY).value("done");
    const putIf = async (key, value, revision) => {
      const put = client.put(key).value(value);
      const response = await client.if(key, "Mod", "==", revision).then(put).commit();
      if (!response.succeeded) throw new Error(`another worker has changed ${key}`);
      return response.header.revision;
    };
    return {
      client,
      lock: (name) => client.lock(name).do(() => {}),
      once: async (key) => putIf(key, "done", await putIf(key, "running", 0)),
      replay: (key) => client.get(key).string(),
    };
  },
};

const { client, lock, once, replay } = await SERVICES[service]();
const [run, begin] = [crypto.randomUUID(), performance.now() + WARM_UP_MS];
const end = begin + 1_000 * values.seconds;
let count = 0;
await Promise.all(Array.from({ length: Number(values.workers) }, async (_, worker) => {
  for (let job = 0; performance.now() < end; job++) {
    if (values.once === "1") await once(`bench/once/${run}/${worker}/${job}`);
    else if (values.replay === "1") await replay(REPLAY_KEY);
    else await lock(values.contended === "1" ? "bench/shared" : `bench/pair/${worker}`);
    if (begin <= performance.now() && performance.now() < end) count++;
  }
}));
console.log(count / values.seconds);
await client.close();
