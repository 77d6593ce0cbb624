package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertArrayEquals;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.function.Consumer;
import org.junit.jupiter.api.Test;

/** Response sequences that a single server cannot be made to produce. */
class CallsTest {
    private final Holds holds = new Holds(null);
    private final Calls calls = new Calls(holds, Runnable::run);
    private final List<Response> results = new ArrayList<>();
    private final byte[] body = Requests.acquire("a", Requests.exclusiveMode(), true, "", null);

    @Test
    void theLowWatermarkNeverPassesAnUnansweredRequest() {
        send(Call.Kind.ACQUIRE);
        send(Call.Kind.ACQUIRE);
        calls.answer(2, new Response.Granted(7, null));
        assertArrayEquals(frame(3, 1, body), send(Call.Kind.ACQUIRE));
        calls.answer(1, new Response.Queued(1, null));
        assertArrayEquals(frame(4, 3, body), send(Call.Kind.ACQUIRE));
    }

    @Test
    void aPostponedRequestIsSentAgainWithItsNumber() {
        send(Call.Kind.ACQUIRE);
        assertTrue(calls.postpone(1, Failure.unavailable("election")));
        assertArrayEquals(frame(1, 1, body), written(calls::writePostponed));
        assertEquals(List.of(), results);
    }

    @Test
    void aRejectionOfOnlyOneCopyCancelsTheAcquire() {
        send(Call.Kind.ACQUIRE);
        written(calls::writeUnanswered);
        calls.answer(1, new Response.Refused(Response.Refused.SILENT, "", "", null));
        assertEquals("LK-SILENT", Failure.of(results.get(0)).exception().code());
        assertArrayEquals(frame(2, 2, Requests.cancel(1, false)), written(calls::writeNew));
    }

    @Test
    void aRejectionOfOnlyOneCopyLeavesOtherOutcomesUnknown() {
        send(Call.Kind.ONCE);
        written(calls::writeUnanswered);
        calls.answer(1, new Response.Refused(20, "", "", null));
        assertTrue(Failure.of(results.get(0)).exception().isOutcomeUnknown());
    }

    @Test
    void aRevocationThatPrecedesTheRepeatedGrantIsKept() {
        send(Call.Kind.ACQUIRE);
        calls.reconcile(new Response.SessionState(1_000,
            Map.of(1L, new Response.HeldItem(1, 7, true)), Map.of(), false, false, null));
        calls.answer(1, new Response.Granted(7, null));
        assertTrue(holds.isRevoked((Hold) results.get(0)));
    }

    private byte[] send(Call.Kind kind) {
        calls.add(new Call(kind, body, results::add));
        return written(calls::writeNew);
    }

    private static byte[] written(Consumer<ProtoWriter> write) {
        ProtoWriter out = new ProtoWriter();
        write.accept(out);
        return out.toBytes();
    }

    private static byte[] frame(long id, long floor, byte[] body) {
        return new ProtoWriter().frame(id, floor, body).toBytes();
    }
}
