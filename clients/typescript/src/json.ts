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
    return encode(input, true, INPUT_BYTES_MAX, "; pass a hash of it instead");
  } catch (error) {
    throw new ConfigError(`the input of job ${name} is invalid: ${describe(error)}`);
  }
}

/** Returns the value that a replay will see, or the reason why it cannot be stored. */
export function encodeResult(value: unknown): { result?: unknown; problem?: string } {
  try {
    return { result: encode(value ?? null, false, RESULT_BYTES_MAX) };
  } catch (error) {
    return { problem: describe(error) };
  }
}

function encode(value: unknown, isInput: boolean, bytesMax: number, advice = ""): unknown {
  const text = JSON.stringify(value, function (this: Record<string, unknown>, key, member) {
    check(this, key, member, isInput);
    return member;
  });
  const size = Buffer.byteLength(text);
  if (size <= bytesMax) return JSON.parse(text);
  throw new Error(`it has ${size} bytes, but the limit is ${bytesMax}${advice}`);
}

function check(owner: Record<string, unknown>, key: string, value: unknown, isInput: boolean) {
  const kind = value === null && tag(owner[key]) === "Date" ? "an invalid Date"
    : unsupported(key) ?? unsupported(value) ?? hiddenState(value, isInput);
  if (!kind) return;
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
  const hasData = isPlain(value) || Object.keys(value).length > 0;
  return hasData ? undefined : "an object without public fields";
}

/**
 * `#private` fields are invisible, so this looks for the inherited members that could expose them.
 * A result may have methods, because its stored form visibly lacks them. A missing getter would
 * read as `undefined`, and inputs that differ only in private state would count as equal.
 */
function hiddenState(value: unknown, isInput: boolean): string | undefined {
  if (tag(value) !== "Object" || "toJSON" in (value as object)) return undefined;
  for (let heir = value as object; !isPlain(heir); heir = Object.getPrototypeOf(heir)) {
    const members = Object.getOwnPropertyDescriptors(Object.getPrototypeOf(heir));
    for (const [name, { get, value: member }] of Object.entries(members)) {
      if (name === "constructor" || Object.hasOwn(value as object, name)) continue;
      if (get || (isInput && typeof member === "function")) {
        return `the state behind ${get ? "getter" : "method"} ${name} of a class without toJSON`;
      }
    }
  }
  return undefined;
}

export function isPlain(value: object): boolean {
  const prototype: unknown = Object.getPrototypeOf(value);
  return prototype === null || Object.getPrototypeOf(prototype) === null;
}

/** Unlike `instanceof`, this works across realms, such as a test runner's sandbox. */
export function tag(value: unknown): string {
  return Object.prototype.toString.call(value).slice("[object ".length, -1);
}
