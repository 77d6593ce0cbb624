package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.concurrent.locks.LockSupport;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.Arguments;
import org.junit.jupiter.params.provider.MethodSource;
import org.junit.jupiter.params.provider.ValueSource;

/** Work that returns after it was told to stop is interrupted. */
class StoppedJobTest extends ServerFixture {
    enum Form { RESULT, NO_RESULT, INTERVAL, REPEATED, RESOLVED }

    enum Reaction { TESTS_THE_FLAG, RESTORES_THE_FLAG, MARKS_THE_LEASE }

    /** Returning it interrupts the thread, but only after the work has ended. */
    record InterruptsWhenEncoded(int sent) {
        @Override
        public int sent() {
            Thread.currentThread().interrupt();
            return sent;
        }
    }

    private final CountDownLatch started = new CountDownLatch(1);

    static Stream<Arguments> programs() {
        return Stream.of(Form.values())
            .flatMap(form -> Stream.of(Reaction.values()).map(it -> Arguments.of(form, it)));
    }

    @ParameterizedTest
    @MethodSource("programs")
    void workThatReturnsAfterAnInterruptIsInterrupted(Form form, Reaction reaction)
            throws Exception {
        Task<OnceInterruptedException> caller = Task.mixed(form.ordinal(), () -> {
            var error = assertThrows(OnceInterruptedException.class,
                () -> call(form, lease -> stopEarly(reaction, lease)));
            assertEquals(reaction != Reaction.MARKS_THE_LEASE, Thread.interrupted());
            return error;
        });
        started.await();
        caller.interrupt();

        OnceInterruptedException error = caller.get();
        assertEquals("LK-ONCE-INTERRUPTED", error.code());
        assertTrue(error.getMessage().contains("once mark-completed"), error.getMessage());
        assertTrue(error.isOutcomeUnknown());
        assertFalse(error.isRetryable());
        assertEquals(OnceRecord.State.INTERRUPTED, stateAfterRelease());
        assertEquals(error.attempts().getLast(), other.once(name).key().record().get().token());
    }

    @Test
    void theLossOfAnOuterLockStopsOnlyTheJobThatWasRunning() throws Exception {
        HeldLock outer = client.lock(name + "/outer").acquire();
        assertThrows(WorkInterruptedException.class, () -> outer.run(lock -> {
            assertThrows(OnceInterruptedException.class, () -> client.once(name).run(lease -> {
                forceInBackground(lock);
                assertThrows(InterruptedException.class, ServerFixture::blockUntilInterrupted);
            }));
            assertTrue(client.once(name + "/cleanup").run(lease -> { }));
        }));

        assertEquals(OnceRecord.State.INTERRUPTED, stateAfterRelease());
        assertFalse(other.once(name + "/cleanup").run(lease -> { }));
    }

    @ParameterizedTest
    @ValueSource(strings = {"loss", "hold limit", "close"})
    void workThatClearsTheClientsInterruptIsInterrupted(String cause) throws Exception {
        Lockkeeper own = cause.equals("close")
            ? Lockkeeper.builder().url(server.url()).ttl(SHORT_TTL).connect() : client;
        OnceRequest job = cause.equals("hold limit")
            ? own.once(name).maxHold(Duration.ofSeconds(1)) : own.once(name);

        assertThrows(WorkInterruptedException.class, () -> job.run(lease -> {
            if (cause.equals("loss")) {
                forceInBackground(lease);
            } else if (cause.equals("close")) {
                inThread(own::close);
            }
            assertThrows(InterruptedException.class, ServerFixture::blockUntilInterrupted);
        }));
        assertNotEquals(OnceRecord.State.COMPLETED, stateAfterRelease());
    }

    @ParameterizedTest
    @ValueSource(strings = {"check", "future", "outer lock", "unseen"})
    void workThatReturnsAfterItHasSeenARevocationIsInterrupted(String watch) throws Exception {
        try (HeldLock outer = client.lock(name + "/outer").acquire()) {
            Executable call = () -> outer.run(lock -> client.once(name).run(lease -> {
                Lease revoked = watch.equals("outer lock") ? lock : lease;
                // The command waits for the release.
                Task.mixed(0, () -> {
                    server.revoke(revoked);
                    return null;
                });
                switch (watch) {
                    case "future" -> revoked.revoked().get();
                    case "unseen" -> TestServer.await(() -> revoked.hold.grant.isRevoked);
                    default -> TestServer.await(revoked::isRevoked);
                }
            }));

            if (watch.equals("unseen")) {
                assertDoesNotThrow(call);
            } else {
                assertThrows(OnceInterruptedException.class, call);
            }
        }

        assertEquals(
            watch.equals("unseen") ? OnceRecord.State.COMPLETED : OnceRecord.State.INTERRUPTED,
            stateAfterRelease());
    }

    @Test
    void workThatSeesTheLossOfAnOuterLockBeforeItsInterruptIsInterrupted() throws Exception {
        try (HeldLock outer = client.lock(name + "/outer").acquire()) {
            // The state changes without the notification that would send the interrupt.
            assertThrows(WorkInterruptedException.class, () -> outer.run(
                lock -> client.once(name).run(lease -> lock.hold.isStopped = true)));
        }

        assertEquals(OnceRecord.State.INTERRUPTED, stateAfterRelease());
    }

    @Test
    void aResolverThatClearsTheClientsInterruptDoesNotRepeatTheWork() throws Exception {
        client.once(name).begin(Integer.class).close();
        HeldLock outer = client.lock(name + "/outer").acquire();

        assertThrows(WorkInterruptedException.class, () -> outer.run(
            lock -> client.once(name).run(Integer.class, lease -> 1, run -> {
                forceInBackground(lock);
                assertThrows(InterruptedException.class, ServerFixture::blockUntilInterrupted);
                return Optional.empty();
            })));
        assertEquals(OnceRecord.State.INTERRUPTED, stateAfterRelease());
    }

    @Test
    void aResolverThatWasInterruptedDoesNotRepeatTheWork() throws Exception {
        var first = ((Begun.Now<Integer>) client.once(name).begin(Integer.class)).attempt();
        first.close();

        assertThrows(InterruptedException.class,
            () -> client.once(name).run(Integer.class, lease -> 1, run -> {
                Thread.currentThread().interrupt();
                return Optional.empty();
            }));
        assertEquals(List.of(first.token()), assertThrows(OnceInterruptedException.class,
            () -> other.once(name).run(lease -> { })).attempts());
    }

    @Test
    void anInterruptAfterTheWorkChangesNothing() throws Exception {
        client.once(name).run(InterruptsWhenEncoded.class, lease -> new InterruptsWhenEncoded(40));

        assertTrue(Thread.interrupted());
        assertEquals(OnceRecord.State.COMPLETED, stateAfterRelease());
    }

    @Test
    void workThatHandlesTheHoldLimitOfAnInnerLockCompletes() throws Exception {
        LockRequest inner = client.lock(name + "/inner").maxHold(Duration.ofMillis(50));
        client.once(name).run(job -> assertThrows(LockLostException.class, () -> {
            try (HeldLock lock = inner.acquire()) {
                lock.run(lease -> blockUntilInterrupted());
            }
        }));

        assertEquals(OnceRecord.State.COMPLETED, stateAfterRelease());
    }

    @Test
    void workThatCancelsItsOwnSubtaskCompletes() throws Exception {
        client.once(name).run(lease -> {
            Future<?> subtask = inThread(() -> stopEarly(Reaction.TESTS_THE_FLAG, lease));
            started.await();
            subtask.cancel(true);
        });

        assertEquals(OnceRecord.State.COMPLETED, stateAfterRelease());
    }

    private void call(Form form, OnceWork<Integer, RuntimeException> work) throws Exception {
        OnceRequest job = client.once(name);
        if (form == Form.REPEATED || form == Form.RESOLVED) {
            job.begin(Integer.class).close();
        }

        switch (form) {
            case RESULT -> job.run(Integer.class, work);
            case NO_RESULT -> job.run(work::call);
            case INTERVAL -> job.every(Duration.ofDays(1)).run(Integer.class, work);
            case REPEATED -> job.repeatInterrupted().run(Integer.class, work);
            case RESOLVED -> job.run(Integer.class, work, run -> Optional.empty());
        }
    }

    private int stopEarly(Reaction reaction, AttemptLease lease) {
        started.countDown();
        if (reaction == Reaction.TESTS_THE_FLAG) {
            while (!Thread.currentThread().isInterrupted()) {
                LockSupport.park();
            }
            return 1;
        }

        assertThrows(InterruptedException.class, ServerFixture::blockUntilInterrupted);
        if (reaction == Reaction.RESTORES_THE_FLAG) {
            Thread.currentThread().interrupt();
        } else {
            lease.markInterrupted();
        }
        return 1;
    }

    private OnceRecord.State stateAfterRelease() throws InterruptedException {
        other.lock(name).acquire().release();
        return other.once(name).key().record().orElseThrow().state();
    }

    private static Future<?> inThread(Runnable work) {
        var task = new FutureTask<>(work, null);
        Thread.startVirtualThread(task);
        return task;
    }
}
