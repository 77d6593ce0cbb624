package lockkeeper;

import java.util.concurrent.CompletableFuture;

/** Blocking queries on a session's connection. */
final class Queries {
    private Queries() { }

    /** Sends a query, and returns its response or a failure. */
    static Response send(Session session, byte[] body) throws InterruptedException {
        return send(session, body, Waits.FOREVER);
    }

    /** Like {@link #send(Session, byte[])}, but waits for at most {@code limit} nanoseconds. */
    static Response send(Session session, byte[] body, long limit) throws InterruptedException {
        CompletableFuture<Response> result = new CompletableFuture<>();
        Call call = new Call(Call.Kind.QUERY, body, result::complete);
        session.submit(call);
        try {
            long timeout = Math.max(session.settings.connectTimeout(), session.settings.ttl());
            Response response = Waits.get(result, Math.min(limit, timeout));
            return response != null ? response : session.whyUnanswered(call);
        } finally {
            if (!result.isDone()) {
                session.abandon(call);
            }
        }
    }
}
