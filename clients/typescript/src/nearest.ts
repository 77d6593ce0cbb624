// Finds the nearest address of a URL.

import net from "node:net";
import { now } from "./clock";
import type { Endpoint } from "./target";

/** A server is distant if connecting takes twice as long as to another server, plus this margin. */
export const DISTANCE_MARGIN_MS = 10;
const TIMEOUT_MS = 2_000;

/** Resolves to the index of the nearest endpoint, or to 0 unless the first one is distant. */
export async function nearest(endpoints: Endpoint[]): Promise<number> {
  const sockets = new Set<net.Socket>();
  let isOver = false;
  const connectTime = ({ host, port }: Endpoint) => new Promise<number>((resolve) => {
    if (isOver) return resolve(Infinity);
    const begun = now();
    const socket = net.connect({ host, port, timeout: TIMEOUT_MS });
    const finish = (tookMs: number) => {
      socket.destroy();
      resolve(tookMs);
    };
    sockets.add(socket.on("connect", () => finish(now() - begun)));
    for (const event of ["error", "timeout", "close"]) socket.on(event, () => finish(Infinity));
  });

  const timesMs = endpoints.map(() => Infinity);
  const [first] = endpoints.map(async (endpoint, index) => {
    // The second connection rules out a slow name lookup or a blocked event loop.
    timesMs[index] = Math.min(await connectTime(endpoint), await connectTime(endpoint));
  });
  await first;
  isOver = true;
  sockets.forEach((socket) => socket.destroy());

  const bestMs = Math.min(...timesMs);
  return timesMs[0]! > 2 * bestMs + DISTANCE_MARGIN_MS ? timesMs.indexOf(bestMs) : 0;
}
