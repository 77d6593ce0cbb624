const onInterrupted = () => ({ outcome: "undone" });

/** Each kind of call, with the arguments `(client, name, options, work)`. */
export const CALLS = {
  lock: (client, ...args) => client.lock(...args),
  semaphore: (client, name, options, work) => client.lock(name, { ...options, permits: 1 }, work),
  election: (client, ...args) => client.keepRunning(...args),
  once: (client, ...args) => client.once(...args),
  resolver: (client, key, options, work) => client.once(key, { ...options, onInterrupted }, work),
  async acquire(client, name, options, work) {
    const lease = await client.acquire(name, options);
    try {
      return await work(lease);
    } finally {
      await lease.release();
    }
  },
};
