// Creates handles that their first request opens, which saves a commit.

import { randomFillSync } from "node:crypto";

export const HANDLE_START_HEADER = "lockkeeper-handle-start";
/** The number of digits of a session ID and a secret. */
const RANDOM_DIGITS = 48;

/** One call of the random number generator serves many handles. */
const pool = Buffer.alloc(128 * RANDOM_DIGITS);
let digits = "";

export function createHandle(start: string): string {
  digits ||= randomFillSync(pool).toString("hex");
  const handle = start + digits.slice(0, RANDOM_DIGITS);
  digits = digits.slice(RANDOM_DIGITS);
  return handle;
}
