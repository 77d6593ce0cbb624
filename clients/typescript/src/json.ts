// Converts inputs and results to JSON values, and rejects those that would silently lose data.

import { ConfigError, describe } from "./errors";

const RESULT_BYTES_MAX = 32 * 1024;
/** A request has at most 64 KiB, including the name and up to 64 replaced handles. */
const INPUT_BYTES_MAX = 56 * 1024;

// TypeDoc compiles this file with TypeScript 6, which does not declare the function.
const { isRawJSON } = JSON as JSON & { isRawJSON(value: unknown): value is { rawJSON: string } };

export function encodeInput(name: string, input: unknown): unknown {
  try {
    if (input === undefined) throw new Error("it is undefined; omit the option, or pass null");
    return encode(input, INPUT_BYTES_MAX, "; pass a hash of it instead");
  } catch (error) {
    throw new ConfigError(`the input of job ${name} is invalid: ${describe(error)}`);
  }
}

/** Returns the value that a replay will see, or the reason why it cannot be stored. */
export function encodeResult(value: unknown): { result?: unknown; problem?: string } {
  try {
    return { result: encode(value ?? null, RESULT_BYTES_MAX) };
  } catch (error) {
    return { problem: describe(error) };
  }
}

function encode(value: unknown, bytesMax: number, advice = ""): unknown {
  const text = JSON.stringify(value, check);
  const size = Buffer.byteLength(text);
  if (size <= bytesMax) return JSON.parse(text);
  throw new Error(`it has ${size} bytes, but the limit is ${bytesMax}${advice}`);
}

function check(this: Record<string, unknown>, key: string, value: unknown): unknown {
  const isInvalidDate = value === null && tag(this[key]) === "Date";
  const kind = isInvalidDate ? "an invalid Date" : unsupported(key) ?? unsupported(value);
  if (!kind) return value;
  throw new Error(`JSON cannot represent ${kind}${key && ` at ${JSON.stringify(key)}`}; `
    + "convert it to a string, an array or a plain object");
}

function unsupported(value: unknown): string | undefined {
  switch (typeof value) {
    case "boolean": case "undefined": return undefined;
    case "number": return Number.isFinite(value) ? undefined : String(value);
    case "string": return value.isWellFormed() ? undefined : "an unpaired surrogate";
    case "object": break;
    default: return `a ${typeof value}`;
  }
  if (value === null || Array.isArray(value)) return undefined;
  if (isRawJSON(value)) {
    // `encode` parses the text again, which would round the integer.
    const parsed: unknown = JSON.parse(value.rawJSON);
    const isRounded = /^-?\d+$/.test(value.rawJSON) && !Number.isSafeInteger(parsed);
    return isRounded ? "an unsafe integer" : unsupported(parsed);
  }
  if (tag(value) !== "Object") return `the type ${tag(value)}`;
  const prototype: unknown = Object.getPrototypeOf(value);
  const isPlain = prototype === null || Object.getPrototypeOf(prototype) === null;
  return isPlain || Object.keys(value).length > 0 ? undefined : "an object without public fields";
}

/** Unlike `instanceof`, this works across realms, such as a test runner's sandbox. */
function tag(value: unknown): string {
  return Object.prototype.toString.call(value).slice("[object ".length, -1);
}
