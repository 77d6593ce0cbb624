package lockkeeper;

import java.util.function.Supplier;

/**
 * An error that several callers may receive. Each caller creates its own exception, which has that
 * caller's stack trace.
 *
 * @param message a description for logs and other errors
 * @param loss the reason if the error is the loss of a lock or session, otherwise null
 */
record Failure(String message, LossReason loss, Supplier<LockkeeperException> factory)
        implements Response {
    static final Failure CLOSED =
        new Failure("this client is closed", null, ClientClosedException::new);

    LockkeeperException exception() {
        return factory.get();
    }

    static Failure lost(LossReason reason) {
        return new Failure(reason.description(), reason, () -> new LockLostException(reason));
    }

    static Failure lost(Hold hold, LossReason reason) {
        return new Failure(reason.description(), reason, () -> new LockLostException(hold, reason));
    }

    static Failure unreachable(String why) {
        return outage("LK-UNREACHABLE", "no server can be reached: " + why);
    }

    static Failure unavailable(String why) {
        return outage("LK-UNAVAILABLE", "the server is temporarily unavailable: " + why);
    }

    static Failure protocol(String message) {
        return new Failure(message, null, () -> new ProtocolException(message));
    }

    static Failure unknown(String message) {
        return new Failure(message, null, () -> new UnknownOutcomeException(message));
    }

    /** Converts a response that is not the expected success. */
    static Failure of(Response response) {
        if (response instanceof Failure failure) {
            return failure;
        }
        if (response instanceof Response.Unavailable why) {
            return !why.lacksQuorum() ? unavailable(why.message()) : outage("LK-NO-QUORUM",
                "no majority: the server can reach only " + why.reached() + " of " + why.of()
                    + " voters");
        }
        if (response instanceof Response.Refused refused) {
            String message = refused.message();
            return switch (refused.code()) {
                case Response.Refused.OVERLOADED -> unavailable(message);
                case Response.Refused.PAUSED ->
                    new Failure(message, null, () -> new JobPausedException(message));
                default -> new Failure(message, null, () -> new RefusedException(refused));
            };
        }
        return unknown("unexpected response " + response.getClass().getSimpleName());
    }

    static boolean isRefusal(Response response, int code) {
        return response instanceof Response.Refused refused && refused.code() == code;
    }

    private static Failure outage(String code, String message) {
        return new Failure(message, null, () -> new UnavailableException(code, message));
    }
}
