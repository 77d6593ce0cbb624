// Queries a server's cluster. This uses the native protocol, because the HTTP route waits for the
// leader and for every silent member.

import net from "node:net";
import type { Endpoint } from "./target";

const HANDSHAKE = Buffer.from("\x89LOCKKPR\0\0\0\x01", "latin1");
/** A `ClusterStatus` frame. Its ID is 10, a line feed, so that an HTTP proxy rejects it at once. */
const STATUS_REQUEST = Buffer.from([0, 0, 0, 5, 0x08, 0x0a, 0x92, 0x02, 0]);
const MESSAGE_START = HANDSHAKE.length + 4;
const MESSAGE_BYTES_MAX = 1 << 20;
const RESPONSE_CLUSTER_FIELD = 24;
const CLUSTER_ID_FIELD = 1;
const CLUSTER_MEMBERS_FIELD = 5;
const [FIXED_64, DELIMITED, FIXED_32] = [1, 2, 5];

interface ClusterStatus {
  /** An empty string if the server reports no cluster. */
  id: string;
  members: number;
}

/** The result is undefined if the server does not respond, or after `cancel`. */
export function queryCluster({ host, port }: Endpoint) {
  const socket = net.connect({ host, port });
  const result = new Promise<ClusterStatus | undefined>((resolve) => {
    let input = Buffer.alloc(0);
    socket.on("error", () => {}).on("close", () => resolve(undefined));
    socket.on("data", (chunk: Buffer) => {
      input = Buffer.concat([input, chunk]);
      if (input.length < MESSAGE_START) return;
      const size = input.readUInt32BE(HANDSHAKE.length);
      if (HANDSHAKE.equals(input.subarray(0, HANDSHAKE.length)) && size <= MESSAGE_BYTES_MAX) {
        const message = input.subarray(MESSAGE_START, MESSAGE_START + size);
        if (message.length < size) return;
        const [cluster = Buffer.alloc(0)] = fields(message, RESPONSE_CLUSTER_FIELD);
        const id = fields(cluster, CLUSTER_ID_FIELD)[0]?.toString() ?? "";
        resolve({ id, members: fields(cluster, CLUSTER_MEMBERS_FIELD).length });
      }
      socket.destroy();
    });
  });
  socket.write(Buffer.concat([HANDSHAKE, STATUS_REQUEST]));
  return { result, cancel: () => void socket.destroy() };
}

/** Returns all values of a length-delimited field of a protobuf message. */
function fields(message: Buffer, number: number): Buffer[] {
  const values: Buffer[] = [];
  let at = 0;
  const varint = () => {
    for (let value = 0, scale = 1; ; scale *= 128) {
      const byte = message[at++] ?? 0;
      value += (byte % 128) * scale;
      if (byte < 128) return value;
    }
  };
  while (at < message.length) {
    const tag = varint();
    const value = tag % 8 === FIXED_64 || tag % 8 === FIXED_32 ? 0 : varint();
    if (tag === 8 * number + DELIMITED) values.push(message.subarray(at, at + value));
    at += { [FIXED_64]: 8, [DELIMITED]: value, [FIXED_32]: 4 }[tag % 8] ?? 0;
  }
  return values;
}
