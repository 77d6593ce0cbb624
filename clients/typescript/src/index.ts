export { Client, connect } from "./client";
export {
  BusyError, ClosedError, ConfigError, InterruptedError, LockkeeperError, LostError, NoResultError,
  PausedError, RevokedError, TimeoutError, UnavailableError, UnknownOutcomeError,
} from "./errors";
export type * from "./types";
