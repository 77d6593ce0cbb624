package lockkeeper.spring;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.ThreadPoolExecutor;
import lockkeeper.OnceInterruptedException;
import lockkeeper.OnceRecord;
import lockkeeper.WorkInterruptedException;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.core.task.AsyncTaskExecutor;
import org.springframework.core.task.support.TaskExecutorAdapter;
import org.springframework.scheduling.annotation.Async;
import org.springframework.scheduling.annotation.AsyncConfigurer;
import org.springframework.scheduling.annotation.EnableAsync;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.scheduling.concurrent.ConcurrentTaskExecutor;
import org.springframework.scheduling.concurrent.ThreadPoolTaskExecutor;
import org.springframework.scheduling.concurrent.ThreadPoolTaskScheduler;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** A run includes its {@code @Async} calls, and completes only if nothing stopped it early. */
class AsyncTest extends Applications {
    private final CountDownLatch started = new CountDownLatch(1);
    private final CompletableFuture<Void> gate = new CompletableFuture<>();
    private ConfigurableApplicationContext instance;
    private Mailer mailer;
    private Thread caller;

    static class Job {
        private final Events events;

        Job(Events events) {
            this.events = events;
        }

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce(value = "nightly", timeout = "${timeout:30s}")
        @Transactional
        public void run() throws Exception {
            events.work.call();
        }
    }

    @EnableAsync
    static class Mailer {
        @Async
        public void send(Callable<?> body) throws Exception {
            body.call();
        }

        @Async
        public Future<?> query(Callable<?> body) throws Exception {
            return CompletableFuture.completedFuture(body.call());
        }

        @Async
        public CompletableFuture<?> relay(CompletableFuture<?> response) {
            return response;
        }
    }

    /** Has one thread. */
    static class Pool {
        @Bean
        ThreadPoolTaskExecutor taskExecutor() {
            return new ThreadPoolTaskExecutor();
        }
    }

    /** Has one thread, which runs both scheduled and asynchronous methods. */
    static class OnlyScheduler {
        @Bean
        ThreadPoolTaskScheduler taskExecutor() {
            return new ThreadPoolTaskScheduler();
        }
    }

    static class JdkPool {
        @Bean
        ExecutorService taskExecutor() {
            return Executors.newFixedThreadPool(1);
        }
    }

    static class AdaptedJdkPool {
        @Bean
        ConcurrentTaskExecutor taskExecutor() {
            return new ConcurrentTaskExecutor(
                Executors.newScheduledThreadPool(1, Thread.ofPlatform().daemon().factory()));
        }
    }

    /** Creates a pool that is no bean, as the Javadoc of {@link EnableAsync} does. */
    static class ConfiguredPool implements AsyncConfigurer {
        private boolean isCreated;

        @Override
        public Executor getAsyncExecutor() {
            assertFalse(isCreated);
            isCreated = true;

            var executor = new ThreadPoolTaskExecutor();
            executor.setDaemon(true);
            executor.initialize();
            return executor;
        }
    }

    static class ConfiguredJdkPool implements AsyncConfigurer {
        @Override
        public Executor getAsyncExecutor() {
            return Executors.newFixedThreadPool(1, Thread.ofPlatform().daemon().factory());
        }
    }

    /** Reveals neither its thread nor its queue. */
    static class HiddenPool {
        @Bean
        TaskExecutorAdapter taskExecutor() {
            return new TaskExecutorAdapter(
                Executors.newSingleThreadExecutor(Thread.ofPlatform().daemon().factory()));
        }

        @Bean
        ThreadPoolTaskScheduler taskScheduler() {
            return new ThreadPoolTaskScheduler();
        }
    }

    static class PoolWithStandby {
        @Bean
        static ThreadPoolTaskExecutor taskExecutor() {
            var executor = new ThreadPoolTaskExecutor();
            executor.setCorePoolSize(2);
            return executor;
        }

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce(value = "other", takeOver = true)
        public void standBy() { }
    }

    static class Discarding {
        @Bean
        ThreadPoolTaskExecutor taskExecutor() {
            var executor = new ThreadPoolTaskExecutor();
            executor.setMaxPoolSize(1);
            executor.setQueueCapacity(0);
            executor.setRejectedExecutionHandler(new ThreadPoolExecutor.DiscardPolicy());
            return executor;
        }
    }

    /** Is full, and is no thread pool. It rejects a call through its future where it can. */
    static class Rejecting {
        @Bean
        AsyncTaskExecutor taskExecutor() {
            return new AsyncTaskExecutor() {
                /** Keeps the garbage collector from ending the wait. */
                private final List<Object> rejected = new ArrayList<>();

                @Override
                public void execute(Runnable task) {
                    throw new RejectedExecutionException("full");
                }

                @Override
                public <T> CompletableFuture<T> submitCompletable(Callable<T> task) {
                    rejected.add(task);
                    return CompletableFuture.failedFuture(new RejectedExecutionException("full"));
                }
            };
        }
    }

    @ParameterizedTest
    @ValueSource(strings = {"void", "future", "nested", "pending future"})
    void aRunHoldsItsLockUntilItsCallsHaveEnded(String form) throws Exception {
        startWith(Pool.class);
        Callable<?> mail = () -> {
            gate.get();
            return events.all.add("sent, held: " + CurrentLock.lease().isHeld());
        };
        Future<?> run = run(() -> switch (form) {
            case "void" -> send(mail);
            case "future" -> mailer.query(mail);
            case "nested" -> send(() -> send(mail));
            default -> mailer.relay(gate.thenRun(() -> events.all.add("sent, held: true")));
        });

        awaitWaitingRun();
        assertEquals(OnceRecord.State.RUNNING, state("nightly"));
        gate.complete(null);

        run.get();
        assertTrue(events.all.contains("sent, held: true"), events.all::toString);
        assertEquals(OnceRecord.State.COMPLETED, outcome());
    }

    @ParameterizedTest
    @ValueSource(classes = {Pool.class, OnlyScheduler.class, JdkPool.class, AdaptedJdkPool.class,
        ConfiguredPool.class, ConfiguredJdkPool.class})
    void aRunThatOccupiesItsExecutorDoesNotWaitForItself(Class<?> executor) throws Exception {
        startWith(executor);
        events.work = () -> {
            send(() -> events.all.add("first"));
            return send(() -> send(() -> events.all.add("second")));
        };

        var run = new FutureTask<>(this::callJob);
        if (instance.containsBean("taskExecutor")) {
            instance.getBean("taskExecutor", Executor.class).execute(run);
        } else {
            send(Executors.callable(run));
        }
        run.get();

        assertEquals(List.of("commit, held: true", "first", "second"), events.all);
        assertEquals(OnceRecord.State.COMPLETED, outcome());
    }

    @ParameterizedTest
    @ValueSource(strings = {"run", "lock", "executor"})
    void aStoppedRunStopsItsCallsAndWaitsForThem(String target) throws Exception {
        startWith(Pool.class);
        Future<?> run = run(() -> {
            send(() -> {
                started.countDown();
                assertThrows(InterruptedException.class, new CountDownLatch(1)::await);
                events.all.add("stopping");
                gate.get();
                Thread.currentThread().interrupt();
                return null;
            });
            return send(() -> events.all.add("queued"));
        });
        started.await();
        awaitWaitingRun();

        switch (target) {
            case "run" -> caller.interrupt();
            case "lock" -> server.loseLock("nightly");
            default -> instance.getBean(ThreadPoolTaskExecutor.class).shutdown();
        }
        await(() -> events.all.contains("stopping"));
        assertFalse(run.isDone());
        gate.complete(null);

        assertEquals(
            target.equals("lock") ? WorkInterruptedException.class : OnceInterruptedException.class,
            failureOf(run).getClass());
        assertEquals(OnceRecord.State.INTERRUPTED, outcome());
        assertFalse(events.all.contains("queued"));
    }

    @Test
    void aVoidCallThatThrowsFailsTheRun() throws Exception {
        startWith(Pool.class);
        Future<?> run = run(() -> send(() -> Integer.parseInt("x")));

        assertInstanceOf(NumberFormatException.class, failureOf(run).getCause());
        assertEquals(OnceRecord.State.FAILED, outcome());
    }

    @ParameterizedTest
    @ValueSource(strings = {"void", "future", "completable future"})
    void aDiscardedCallFailsTheRun(String form) throws Exception {
        startWith(Discarding.class);
        send(gate::get);
        Future<?> run = run(() -> call(form) == null);

        awaitWaitingRun();
        await(() -> {
            System.gc();
            return run.isDone();
        });

        assertTrue(failureOf(run).getMessage().contains("did not run"));
        gate.complete(null);
        assertEquals(OnceRecord.State.FAILED, outcome());
    }

    @Test
    void aRunThatBlocksAHiddenPoolFailsWithoutItsCalls() throws Exception {
        startImpatientWith(HiddenPool.class);
        events.work = () -> send(() -> events.all.add("sent"));

        Throwable failure = failureOf(mailer.query(this::callJob));
        mailer.query(() -> null).get();

        assertTrue(failure.getMessage().contains("Mailer.send did not run"), failure::toString);
        assertTrue(failure.getCause().getMessage().contains("ThreadPoolTaskExecutor bean"));
        assertFalse(events.all.contains("sent"));
        assertEquals(OnceRecord.State.FAILED, outcome());
    }

    @ParameterizedTest
    @ValueSource(classes = {Pool.class, HiddenPool.class})
    void aRunWaitsForAnExecutorThatIsSeenToBeBusy(Class<?> executor) throws Exception {
        startImpatientWith(executor);
        if (executor == Pool.class) {
            instance.getBean(ThreadPoolTaskExecutor.class).execute(gate::join);
        } else {
            send(gate::get);
        }

        assertWarnsAndKeepsWaiting(task -> Thread.ofPlatform().daemon().start(task));
    }

    @Test
    void aRunOnAnotherPoolWaitsForAHiddenQueue() throws Exception {
        startImpatientWith(HiddenPool.class);
        instance.getBean("taskExecutor", Executor.class).execute(gate::join);

        assertWarnsAndKeepsWaiting(instance.getBean(ThreadPoolTaskScheduler.class));
    }

    @ParameterizedTest
    @ValueSource(booleans = {true, false})
    void aRunDoesNotWaitForAStandbyInItsPool(boolean isStandbyFirst) throws Exception {
        startImpatientWith(PoolWithStandby.class);
        var pool = instance.getBean(ThreadPoolTaskExecutor.class);
        var submitted = new CompletableFuture<Void>();
        events.work = () -> {
            send(() -> events.all.add("sent"));
            return submitted.complete(null);
        };

        try (var _ = server.newClient().lock("other").acquire()) {
            pool.submit(() -> {
                (isStandbyFirst ? CompletableFuture.completedFuture(null) : submitted).join();
                instance.getBean(PoolWithStandby.class).standBy();
            });
            await(() -> !isStandbyFirst || !instance.getBean(Instance.class).activity.waiting
                .isEmpty());
            Future<?> run = pool.submit(this::callJob);

            if (isStandbyFirst) {
                run.get();
            } else {
                assertTrue(failureOf(run).getMessage().contains("did not run"));
            }
        }
        assertEquals(isStandbyFirst, events.all.contains("sent"));
    }

    @ParameterizedTest
    @ValueSource(strings = {"void", "future", "completable future"})
    void aRunDoesNotWaitForARejectedCall(String form) throws Exception {
        startWith(Rejecting.class);
        run(() -> form.equals("completable future") ? failureOf(call(form))
            : assertThrows(RejectedExecutionException.class, () -> call(form))).get();

        assertEquals(OnceRecord.State.COMPLETED, outcome());
    }

    @Test
    void aMethodMayHandleOrCancelItsFutures() throws Exception {
        startWith(Pool.class);
        run(() -> {
            failureOf(mailer.query(() -> Integer.parseInt("x")));
            Future<?> slow = mailer.query(() -> {
                started.countDown();
                return gate.get();
            });
            Future<?> queued = mailer.query(gate::get);

            started.await();
            return queued.cancel(true) && slow.cancel(true);
        }).get();

        assertEquals(OnceRecord.State.COMPLETED, outcome());
    }

    @Test
    void aRunWaitsNeitherForOtherCallersNorForAnExecutorsOwnTasks() throws Exception {
        startWith(Pool.class);
        send(gate::get);

        run(() -> instance.getBean(ThreadPoolTaskExecutor.class).submit(gate::join)).get();

        gate.complete(null);
        assertEquals(OnceRecord.State.COMPLETED, outcome());
    }

    @Test
    void anInterruptDuringTheCommitChangesNothing() throws Exception {
        startWith(Pool.class);
        events.work = () -> {
            TransactionSynchronizationManager.registerSynchronization(
                new TransactionSynchronization() {
                    @Override
                    public void beforeCommit(boolean isReadOnly) {
                        Thread.currentThread().interrupt();
                    }
                });
            return null;
        };

        callJob();

        assertTrue(Thread.interrupted());
        assertEquals(OnceRecord.State.COMPLETED, outcome());
    }

    private void startWith(Class<?> executor) {
        startWith(executor, "30s");
    }

    private void startWith(Class<?> executor, String timeout) {
        instance = start(List.of(Job.class, Mailer.class, executor), cron, "timeout=" + timeout);
        mailer = instance.getBean(Mailer.class);
    }

    /** Its runs consider an executor stalled after their first few polls. */
    private void startImpatientWith(Class<?> executor) {
        startWith(executor, "1ms");
        instance.getBean(Instance.class).slowAsyncStart = Duration.ZERO;
    }

    /** Starts a run whose call is queued behind {@link #gate}. */
    private void assertWarnsAndKeepsWaiting(Executor starter) throws Exception {
        events.work = () -> send(() -> events.all.add("sent"));
        var run = new FutureTask<>(this::callJob);

        List<String> lines = logOf(log -> {
            starter.execute(run);
            await(() -> !log.isEmpty() || run.isDone());
            gate.complete(null);
            run.get();
        });

        assertTrue(lines.getFirst().contains("nightly is waiting for @Async"), lines::toString);
        assertTrue(events.all.contains("sent"));
    }

    private Object callJob() throws Exception {
        instance.getBean(Job.class).run();
        return null;
    }

    private Future<?> run(Callable<?> body) {
        events.work = body;
        var task = new FutureTask<>(this::callJob);
        caller = Thread.ofPlatform().daemon().start(task);
        return task;
    }

    private Object send(Callable<?> body) throws Exception {
        mailer.send(body);
        return null;
    }

    private Future<?> call(String form) throws Exception {
        return switch (form) {
            case "void" -> (Future<?>) send(() -> null);
            case "future" -> mailer.query(() -> null);
            default -> mailer.relay(CompletableFuture.completedFuture(null));
        };
    }

    private void awaitWaitingRun() throws Exception {
        await(() -> !events.all.isEmpty() && caller.getState() != Thread.State.RUNNABLE);
    }

    private OnceRecord.State outcome() throws Exception {
        server.newClient().lock("nightly").acquire().release();
        return state("nightly");
    }

    private static Throwable failureOf(Future<?> call) {
        return assertThrows(ExecutionException.class, call::get).getCause();
    }
}
