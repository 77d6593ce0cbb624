package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.fasterxml.jackson.annotation.JsonSubTypes;
import com.fasterxml.jackson.annotation.JsonTypeInfo;
import com.fasterxml.jackson.core.type.TypeReference;
import java.io.IOException;
import java.time.Duration;
import java.time.Instant;
import java.time.ZoneId;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.SubmissionPublisher;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLong;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;

class OnceTest extends ServerFixture {
    record Receipt(String id, long cents) { }

    @JsonTypeInfo(use = JsonTypeInfo.Id.NAME)
    @JsonSubTypes(@JsonSubTypes.Type(Paid.class))
    interface Payment { }

    record Paid(long cents) implements Payment {
        public boolean isFree() {
            return cents == 0;
        }
    }

    record Page<T>(T first) { }

    record Throwing(Error error) {
        @Override
        public Error error() {
            throw error;
        }
    }

    private static <T> T unexpected(Lease lease) {
        throw new AssertionError("the work of " + lease.name() + " must not run");
    }

    private long interrupt() throws InterruptedException {
        try (Begun<String> begun = other.once(name).begin(String.class)) {
            return ((Begun.Now<String>) begun).attempt().token();
        }
    }

    @Test
    void concurrentCallersShareOneRun() throws Exception {
        AtomicInteger runs = new AtomicInteger();
        List<Task<Receipt>> callers = new ArrayList<>();
        for (int index = 0; index < 20; index++) {
            OnceRequest request = (index % 2 == 0 ? client : other).once(name).input(List.of(1));
            callers.add(Task.mixed(index, () -> request.run(Receipt.class,
                lease -> new Receipt("r" + runs.incrementAndGet(), 995))));
        }
        for (Task<Receipt> caller : callers) {
            assertEquals(new Receipt("r1", 995), caller.get());
        }
        assertEquals("LK-OTHER-INPUT", assertThrows(RefusedException.class,
            () -> client.once(name).input(null).run(Receipt.class, OnceTest::unexpected)).code());
    }

    @Test
    void genericNullAndMismatchedResultsAreHandled() throws Exception {
        TypeReference<List<Receipt>> type = new TypeReference<>() { };
        List<Receipt> receipts = client.once(name).run(type, it -> List.of(new Receipt("a", 1)));
        assertEquals(receipts, other.once(name).run(type, OnceTest::unexpected));
        assertThrows(NoResultException.class, () -> other.once(name).begin(Long.class));
        assertNull(client.once(name + "/void").run(Void.class, lease -> null));
        assertNull(other.once(name + "/void").run(Void.class, OnceTest::unexpected));
    }

    @Test
    void polymorphicElementsAndRecordsWithGettersAreReplayed() throws Exception {
        assertReplayed("paid", new Paid(5), new TypeReference<Paid>() { });
        assertReplayed("list", List.of(new Paid(5)), new TypeReference<List<Payment>>() { });
        assertReplayed("map", Map.of("a", List.of(new Paid(5))),
            new TypeReference<Map<String, List<Payment>>>() { });
        assertReplayed("page", new Page<>(new Paid(5)), new TypeReference<Page<Payment>>() { });
        assertReplayed("any", List.of("a", Map.of("b", 1)), new TypeReference<List<Object>>() { });
    }

    @Test
    void aResultOfAnotherTypeIsNeitherTruncatedNorFilledWithZeros() throws Exception {
        List<Map<String, Object>> stored = List.of(Map.of("id", "a", "cents", 19.99),
            Map.of("id", "a"), Map.of("id", "a", "cents", 1, "currency", "EUR"));
        for (int index = 0; index < stored.size(); index++) {
            Object result = stored.get(index);
            OnceRequest request = client.once(name + "/" + index);
            request.run(Object.class, lease -> result);
            assertThrows(NoResultException.class, () -> request.begin(Receipt.class), "" + result);
        }
    }

    private <T> void assertReplayed(String key, T result, TypeReference<T> type) throws Exception {
        client.once(name + "/" + key).run(type, lease -> result);
        assertEquals(result, other.once(name + "/" + key).run(type, OnceTest::unexpected));
    }

    @Test
    void workThatThrowsLeavesTheKeyInterrupted() throws Exception {
        AtomicLong token = new AtomicLong();
        var thrown = assertThrows(IOException.class, () -> client.once(name).run(Void.class, it -> {
            token.set(it.token());
            throw new IOException("hunter2");
        }));
        assertEquals(0, thrown.getSuppressed().length);
        assertEquals(List.of(token.get()), assertThrows(OnceInterruptedException.class,
            () -> other.once(name).run(String.class, OnceTest::unexpected)).attempts());
        String record = server.cli("once", "show", name);
        assertTrue(record.contains("IOException") && !record.contains("hunter2"), record);
        assertEquals("b", other.once(name).repeatInterrupted().run(String.class, lease -> "b"));
    }

    @Test
    void aJobWithAnUnstorableResultIsCompleted() throws Exception {
        List<Object> cycle = new ArrayList<>();
        cycle.add(cycle);
        for (Object result : List.of("x".repeat(32 << 10), new Object(), Double.NaN, cycle,
                new Throwing(new StackOverflowError()), new Throwing(new AssertionError()))) {
            OnceRequest job = client.once(name + "/" + UUID.randomUUID());
            assertThrows(NoResultException.class, () -> job.run(Object.class, lease -> result));
            assertCompletedWithoutResult(job);
        }
    }

    @Test
    void aResolverWithAnUnstorableResultLeavesTheRecordUnchanged() throws Exception {
        long token = interrupt();
        assertThrows(NoResultException.class, () -> client.once(name).run(Double.class,
            OnceTest::unexpected, run -> Optional.of(Double.NaN)));
        assertEquals(List.of(token), assertThrows(OnceInterruptedException.class,
            () -> other.once(name).run(Double.class, OnceTest::unexpected)).attempts());
    }

    @Test
    void theCommandLineReportsAnUnstoredResult() throws Exception {
        assertThrows(NoResultException.class,
            () -> client.once(name).run(Double.class, lease -> Double.NaN));
        String record = server.cli("once", "show", name);
        assertTrue(record.contains("lockkeeper: the output was not stored"), record);
        assertEquals("", server.cli(
            "once", name, "--keep=1d", "--again", "--no-store-output", "--", "echo", "repeated"));
    }

    /** Returns a schedule whose start delay lets no call be late. */
    private static Schedule onTime(String expression, String zone) {
        return Schedule.parse(expression, ZoneId.of(zone)).withStartDelay(Duration.ofDays(366));
    }

    @Test
    void aRetryWithoutAScheduleKeepsTheScheduledTime() throws Exception {
        OnceRequest job = client.once(name);
        Optional<Instant> time;
        try (var first = job.schedule(onTime("0 0 1 1 *", "UTC")).begin(String.class)) {
            time = ((Begun.Now<String>) first).attempt().scheduledAt();
        }
        try (var repeat = job.repeatInterrupted().begin(String.class)) {
            assertEquals(time, ((Begun.Now<String>) repeat).attempt().scheduledAt());
        }
        assertTrue(job.run(Boolean.class, lease -> lease.scheduledAt().equals(time),
            run -> Optional.empty()));
    }

    @Test
    void aFailureToRecordTakesPrecedenceOverAnUnstorableResult() throws Exception {
        var attempt = ((Begun.Now<Double>) client.once(name).begin(Double.class)).attempt();
        server.forceRelease(attempt);
        assertThrows(LockLostException.class, () -> attempt.done(Double.NaN));
    }

    @Test
    void deferredWorkIsNotRecordedAsCompleted() throws Exception {
        assertThrows(ConfigException.class, () -> client.once(name)
            .run(new TypeReference<CompletableFuture<String>>() { }, OnceTest::unexpected));
        Iterable<Integer> lazy = () -> Stream.of("1", "x").map(Integer::parseInt).iterator();
        for (Object result : List.of(new CompletableFuture<>(), Stream.of(1),
                CompletableFuture.failedFuture(new IOException()), new SubmissionPublisher<>(),
                lazy.iterator(), lazy, new Page<>(lazy), List.of(new CompletableFuture<>()))) {
            assertThrows(ConfigException.class,
                () -> client.once(name).repeatInterrupted().run(Object.class, lease -> result));
            assertThrows(OnceInterruptedException.class,
                () -> other.once(name).run(Object.class, OnceTest::unexpected));
        }
    }

    private static void assertCompletedWithoutResult(OnceRequest job) {
        String message = assertThrows(NoResultException.class,
            () -> job.repeatInterrupted().run(Object.class, OnceTest::unexpected)).getMessage();
        assertTrue(message.contains("no result was stored"), message);
    }

    @Test
    void aResolverSuppliesTheResultOfAnInterruptedRun() throws Exception {
        long token = interrupt();
        assertThrows(IOException.class, () -> client.once(name).run(String.class,
            OnceTest::unexpected, run -> {
                throw new IOException();
            }));
        assertEquals("[" + token + "]", client.once(name).run(String.class, OnceTest::unexpected,
            run -> Optional.of(run.attempts().toString())));
        assertEquals("[" + token + "]", other.once(name).run(String.class, OnceTest::unexpected));
    }

    @Test
    void aResolverWithoutAResultRunsTheWork() throws Exception {
        long interrupted = interrupt();
        long[] fence = new long[1];
        long token = client.once(name).run(Long.class, Lease::token, run -> {
            fence[0] = run.token();
            return Optional.empty();
        });
        assertTrue(interrupted < fence[0]);
        assertEquals(fence[0], token);
    }

    @Test
    void theWorkSeesItsScheduledTimeAndTheEarlierAttempts() throws Exception {
        long token = interrupt();
        assertEquals("[" + token + "]", client.once(name).repeatInterrupted()
            .run(String.class, lease -> lease.earlierAttempts().toString()));
        Schedule yearly = onTime("0 0 1 1 *", "UTC");
        assertTrue(client.once(name + "/yearly").schedule(yearly)
            .run(String.class, lease -> lease.scheduledAt().orElseThrow().toString())
            .endsWith("-01-01T00:00:00Z"));
    }

    @Test
    void undoneRunsLeaveTheKeyNew() throws Exception {
        interrupt();
        ((Begun.Interrupted<String>) client.once(name).begin(String.class)).run().undone();
        Attempt<String> attempt = ((Begun.Now<String>) other.once(name).begin(String.class))
            .attempt();
        assertEquals(List.of(), attempt.earlierAttempts());
        assertThrows(LockBusyException.class,
            () -> client.once(name).timeout(Duration.ZERO).begin(String.class));
        attempt.undone();
        assertThrows(IllegalStateException.class, () -> attempt.done("late"));
        assertEquals("b", client.once(name).run(String.class, lease -> "b"));
    }

    @Test
    void anExplicitResultIsStoredEvenIfTheThreadIsInterrupted() throws Exception {
        var attempt = ((Begun.Now<String>) client.once(name).begin(String.class)).attempt();
        Thread.currentThread().interrupt();
        attempt.done("a");
        assertTrue(Thread.interrupted());
        assertEquals("a", other.once(name).run(String.class, OnceTest::unexpected));
    }

    @Test
    void aForcedRunDoesNotChangeTheKey() throws Exception {
        assertEquals("x", client.once(name).force().run(String.class, lease -> "x"));
        assertEquals("a", client.once(name).run(String.class, lease -> "a"));
        assertEquals("y", client.once(name).force().run(String.class, lease -> "y"));
        assertEquals("a", client.once(name).run(String.class, OnceTest::unexpected));
    }

    @Test
    void invalidArgumentsDoNotChangeTheKey() throws Exception {
        OnceRequest job = client.once(name);
        assertThrows(ConfigException.class, () -> job.keep(Duration.ofDays(-30)));
        assertThrows(ConfigException.class, () -> job.every(Duration.ofDays(-1)));
        assertThrows(NullPointerException.class, () -> job.run(String.class, null));
        assertEquals("a", job.run(String.class, lease -> "a"));
    }

    @Test
    void anIntervalJobRunsAgainWhenItIsDue() throws Exception {
        OnceRequest job = client.once(name).every(Duration.ofSeconds(1)).keep(PATIENT);
        AtomicInteger runs = new AtomicInteger();
        long start = System.nanoTime();
        TestServer.await(() -> job.run(Integer.class, lease -> runs.incrementAndGet()) == 2);
        assertTrue(System.nanoTime() - start >= TimeUnit.MILLISECONDS.toNanos(890));
    }

    @Test
    void schedulesAreComparedByTheirTimes() throws Exception {
        OnceRequest job = client.once(name).startedAt(Instant.now());
        Schedule yearly = onTime("0 0 1 1 *", "UTC");
        Attempt<String> attempt =
            ((Begun.Now<String>) job.schedule(yearly).begin(String.class)).attempt();
        assertTrue(attempt.scheduledAt().orElseThrow().toString().endsWith("-01-01T00:00:00Z"));
        attempt.done("a");
        assertEquals("a", job.schedule(onTime("0 0 1 jan *", "Etc/GMT"))
            .run(String.class, OnceTest::unexpected));
        OnceRequest changed = job.schedule(onTime("7 * * * *", "UTC"));
        assertEquals("LK-OTHER-SCHEDULE",
            assertThrows(RefusedException.class, () -> changed.begin(String.class)).code());
        String result = changed.changeSchedule().run(String.class, lease -> "b");
        assertEquals(result, changed.run(String.class, OnceTest::unexpected));
        assertThrows(ConfigException.class,
            () -> job.changeSchedule().run(String.class, OnceTest::unexpected));
    }

    @Test
    void aLostReplyToTheResultIsAnUnknownOutcome() throws Exception {
        try (var proxy = new FaultProxy(server); var cut = proxy.client(SHORT_TTL).connect()) {
            assertThrows(UnknownOutcomeException.class, () -> cut.once(name).run(String.class,
                lease -> {
                    proxy.holdReplies();
                    return "a";
                }));
            assertEquals("a", other.once(name).run(String.class, OnceTest::unexpected));
        }
    }

    @Test
    void aStartThatTheCallerNeverSawIsRolledBack() throws Exception {
        try (var proxy = new FaultProxy(server); var cut = proxy.client(PATIENT).connect()) {
            Hold hold = cut.lock(name).acquire().hold;
            OnceJob job = new OnceJob(new byte[0], 0, 0, false, null, null,
                OnceJob.ScheduleCheck.SAME, 0, 0, false);
            proxy.holdReplies();
            assertThrows(UnavailableException.class, () -> job.begin(hold, OnceJob.Again.ASK, 1));
            hold.session.release(hold, null);
            assertEquals("a", other.once(name).run(String.class, lease -> "a"));
            proxy.heal();
        }
    }

    @Test
    void aCallThatTimesOutUndoesTheAttemptThatItsAcquireStarted() throws Exception {
        try (var proxy = new FaultProxy(server); var cut = proxy.client(PATIENT).connect()) {
            cut.lock(name).acquire().release();
            proxy.holdReplies();
            assertThrows(UnavailableException.class, () -> cut.once(name)
                .timeout(Duration.ofMillis(300)).run(String.class, OnceTest::unexpected));
            assertEquals("a", other.once(name).run(String.class, lease -> "a"));
            proxy.heal();
        }
    }

    @Test
    void aCompletedKeyIsReplayedWithoutItsLock() throws Exception {
        for (String result : List.of("a", "a".repeat(30_000))) {
            String key = name + "/" + result.length();
            assertEquals(result, client.once(key).run(String.class, lease -> result));
            try (HeldLock held = other.lock(key).acquire()) {
                assertEquals(result, client.once(held.name()).timeout(Duration.ZERO)
                    .run(String.class, OnceTest::unexpected));
            }
        }
    }

    @Test
    void aStartThatWasLostWithItsSessionIsSettledByTheSameCall() throws Exception {
        assertEquals("a", runWithLostStart(false));
    }

    @Test
    void aJobDoesNotStartInANewSessionAfterItsCallerLostAnotherLock() {
        assertThrows(LockLostException.class, () -> runWithLostStart(true));
    }

    @Test
    void aJobStartsAlthoughItsTimeoutEndsAfterTheGrant() throws Exception {
        OnceRequest job = client.once(name).timeout(Duration.ofSeconds(2));
        OnceRequest late = job.plannedBy(record -> {
            Thread.sleep(2_000);
            return Optional.of(job);
        });
        assertEquals("a", late.run(String.class, lease -> "a"));
    }

    @Test
    void aCallBeginsAgainIfItsCompletedRecordIsDeletedBeforeTheRead() throws Exception {
        other.once(name).run(String.class, lease -> "a");
        try (var proxy = new FaultProxy(server); var slow = proxy.client(PATIENT).connect()) {
            OnceRequest job = slow.once(name);
            // The planner runs just before the begin request is sent.
            var call = new Task<>(() -> job.plannedBy(record -> {
                record.ifPresent(completed -> proxy.holdReplies());
                return Optional.of(job);
            }).run(String.class, lease -> "b"));

            TestServer.await(() -> proxy.heldReplies() > 0);
            server.cli("once", "forget", name, "--yes");
            proxy.heal();

            assertEquals("b", call.get());
        }
    }

    private String runWithLostStart(boolean ownsWitness) throws Exception {
        try (var proxy = new FaultProxy(server)) {
            AtomicBoolean hasHeld = new AtomicBoolean();
            // OnceJob reads the wall clock just before it sends BeginOnce.
            TimeSource holdsReplyToBegin = new TimeSource() {
                @Override
                public long wallMillis() {
                    if (StackWalker.getInstance().walk(frames -> frames.anyMatch(frame ->
                            frame.getClassName().equals(OnceJob.class.getName())))
                            && !hasHeld.getAndSet(true)) {
                        proxy.holdReplies();
                    }
                    return System.currentTimeMillis();
                }
            };
            try (var cut = proxy.client(SHORT_TTL).timeSource(holdsReplyToBegin).connect()) {
                Callable<HeldLock> acquire = cut.lock(name + "/witness")::acquire;
                HeldLock witness = ownsWitness ? acquire.call() : new Task<>(acquire).get();
                witness.lost().thenRun(proxy::heal);
                String result = cut.once(name).run(String.class, lease -> "a");
                assertTrue(proxy.heldReplies() > 0);
                return result;
            }
        }
    }
}
