package lockkeeper;

import java.util.Arrays;
import java.util.OptionalLong;

/**
 * The start of a run-once job that travels with an acquire request. It is sent in only one session,
 * so at most one attempt can start without the caller's knowledge.
 */
final class JobStart {
    private ProtoWriter message;
    private volatile Session session;
    private volatile Call call;

    /** {@code message} is null if the job must start with a separate request. */
    JobStart(ProtoWriter message) {
        this.message = message;
    }

    /** Returns the message on the first call, and null afterwards. */
    ProtoWriter take() {
        ProtoWriter first = message;
        message = null;
        return first;
    }

    void sentAs(Session in, Call request) {
        session = in;
        call = request;
    }

    /**
     * Returns the record of a key that the server has reported as completed. Returns null if it
     * cannot be read or has changed since. The call must then acquire the lock.
     */
    Response.Once replay(Response report, byte[] input, long timeout) throws InterruptedException {
        Response response = report instanceof Response.Once ? report
            : Queries.send(session, Requests.getOnce(call.lock), timeout);
        return response instanceof Response.Once once && once.isDone()
            && (input.length == 0 || once.input().length == 0 || Arrays.equals(input, once.input()))
            ? once : null;
    }

    /** Returns the token of the interrupted attempt, if any, that an ended session has started. */
    OptionalLong lostAttempt(Hold hold, long timeout) throws InterruptedException {
        if (session == null || session == hold.session) {
            return OptionalLong.empty();
        }
        Response response = Queries.send(hold.session, Requests.getOnce(hold.name), timeout);
        if (response instanceof Response.Once once) {
            Response.Origin origin = once.origin();
            return origin.session() == session.id && origin.acquire() == call.id
                ? OptionalLong.of(origin.token()) : OptionalLong.empty();
        }
        if (Failure.isRefusal(response, Response.Refused.NOT_FOUND)) {
            return OptionalLong.empty();
        }
        throw Failure.of(response).exception();
    }
}
