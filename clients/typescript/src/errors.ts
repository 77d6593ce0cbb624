/// <reference lib="es2022.error" preserve="true" />

/** The base class of this package's errors. */
export class LockkeeperError extends Error {
  override name = "LockkeeperError";

  /** @param code The same stable code as on the command line, such as `LK-DENIED`. */
  constructor(readonly code: string, message: string, options?: ErrorOptions) {
    super(message.replace(/(lkh?1_)[\w-]+/g, "$1..."), options);
  }
}

/** The URL, a credential, an option or an input is invalid. */
export class ConfigError extends LockkeeperError {
  override name = "ConfigError";
  constructor(message: string) {
    super("LK-CONFIG", message);
  }
}

/** The lock is held, and `waitMs` was 0. */
export class BusyError extends LockkeeperError {
  override name = "BusyError";
  constructor(message: string) {
    super("LK-BUSY", message);
  }
}

/** The lock was still held after `waitMs`. */
export class TimeoutError extends LockkeeperError {
  override name = "TimeoutError";
  constructor(message: string) {
    super("LK-TIMEOUT", message);
  }
}

/** The lock was lost. The work may be partly or completely done. */
export class LostError extends LockkeeperError {
  override name = "LostError";
  constructor(message: string, options?: ErrorOptions) {
    super("LK-LOST", message, options);
  }
}

/** An operator has revoked the lock. It stays held until its last deadline. */
export class RevokedError extends LockkeeperError {
  override name = "RevokedError";
  constructor(message: string) {
    super("LK-REVOKED", message);
  }
}

/** The client was closed. */
export class ClosedError extends LockkeeperError {
  override name = "ClosedError";
  constructor() {
    super("LK-CLOSED", "this client is closed");
  }
}

/** The request may or may not have taken effect. */
export class UnknownOutcomeError extends LockkeeperError {
  override name = "UnknownOutcomeError";
  constructor(message: string, options?: ErrorOptions) {
    super("LK-UNKNOWN-OUTCOME", message, options);
  }
}

/**
 * The outcome of a job's earlier attempts is unknown, or this call's work returned after its signal
 * was aborted. `interrupted` has the fencing tokens of those attempts.
 */
export class InterruptedError extends LockkeeperError {
  override name = "InterruptedError";
  constructor(message: string, readonly interrupted: readonly number[]) {
    super("LK-ONCE-INTERRUPTED", message);
  }
}

/** A job has no stored result. If this call ran the work, `result` is the returned value. */
export class NoResultError extends LockkeeperError {
  override name = "NoResultError";
  constructor(message: string, readonly result?: unknown) {
    super("LK-NO-RESULT", message);
  }
}

/** An operator has paused the job. The call ran nothing, and needs no retry. */
export class PausedError extends LockkeeperError {
  override name = "PausedError";
  constructor(message: string) {
    super("LK-PAUSED", message);
  }
}

/** No server could process the request. No work has started, so the call can be repeated. */
export class UnavailableError extends LockkeeperError {
  override name = "UnavailableError";
}

/** @internal */
export function describe(error: unknown): string {
  // A failed connection to several addresses has a code but no message.
  const { message, code } = Object(error) as { message?: string; code?: string };
  return message || code || String(error);
}
