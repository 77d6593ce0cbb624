// Checks the types of results, and `await using`, in a CommonJS module.

import { type Cancellable, connect, type Decoded, type Untimed } from "lockkeeper";

async function main() {
  await using client = connect();
  (await client.once("void", async () => {})) satisfies null;
  const dated = await client.once("date", { input: 1 }, () => ({ at: [new Date()] }));
  dated satisfies { at: string[] };
  // @ts-expect-error A stored date is a string.
  dated satisfies { at: Date[] };
  const onInterrupted = () => ({ outcome: "undone" as const });
  (await client.once("number", { onInterrupted }, () => 7)) satisfies number;
  {
    await using lease = await client.acquire("using");
    lease.throwIfLost();
  }
  dated satisfies Decoded<{ at: Date[] }>;
  await client.ping({} satisfies Cancellable);
  await using again = await client.tryAcquire("using", {} satisfies Untimed);
  console.log(again !== undefined);
}

void main();
