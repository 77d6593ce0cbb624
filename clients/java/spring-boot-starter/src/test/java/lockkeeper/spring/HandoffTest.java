package lockkeeper.spring;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.lang.reflect.Method;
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
import java.util.stream.Stream;
import lockkeeper.OnceRecord;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.DisposableBean;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.context.annotation.Lazy;
import org.springframework.core.task.SimpleAsyncTaskExecutor;
import org.springframework.core.task.TaskExecutor;
import org.springframework.scheduling.annotation.Async;
import org.springframework.scheduling.annotation.EnableAsync;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.util.ReflectionUtils;

/** Hands a Batch launch to the application's own threads. */
class HandoffTest extends BatchApplications {
    private Site site;

    interface Importer {
        void launch();

        CompletableFuture<Void> launchOn(Executor executor);
    }

    record BatchImporter(Site site) implements Importer {
        @Override
        public void launch() {
            try {
                site.launch("a", "millis");
            } catch (Exception error) {
                throw new IllegalStateException(error);
            }
        }

        @Override
        public CompletableFuture<Void> launchOn(Executor executor) {
            return CompletableFuture.runAsync(() -> launch(), executor);
        }
    }

    record Import(Importer importer) implements Callable<String> {
        @Override
        public String call() {
            importer.launch();
            return "";
        }
    }

    /** Has no launcher of its own. */
    @EnableAsync
    static class AsyncImporter {
        @Autowired
        Importer importer;

        @Async
        public void launch() {
            importer.launch();
        }

        @Async
        public void await(CompletableFuture<?> release) {
            release.join();
        }
    }

    abstract static class Jobs implements DisposableBean {
        final ExecutorService pool = Executors.newSingleThreadExecutor();
        final CompletableFuture<Void> release = new CompletableFuture<>();
        @Autowired
        TaskExecutor executor;
        @Autowired
        Site site;
        @Autowired
        Importer importer;
        @Autowired
        AsyncImporter background;

        Future<?> inBackground(Runnable task) {
            return pool.submit(task);
        }

        Runnable newTask() {
            return importer::launch;
        }

        static Runnable wrap(Runnable task) {
            return () -> task.run();
        }

        @Override
        public void destroy() {
            release.complete(null);
            pool.shutdown();
        }
    }

    /** A lazy bean is checked at each call instead of at startup. */
    @Lazy
    public static class Unawaited extends Jobs {
        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce("submit")
        public void submit() {
            pool.submit(() -> site.launch("a", "millis"));
        }

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce("taskExecutor")
        public void taskExecutor() {
            executor.execute(() -> importer.launch());
        }

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce("runAsync")
        public void runAsync() {
            CompletableFuture.runAsync(importer::launch);
        }

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce("laterStage")
        public void laterStage() {
            CompletableFuture.supplyAsync(() -> 1, pool).thenAccept(one -> importer.launch());
        }

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce("thread")
        public void thread() {
            new Thread(importer::launch, "import-" + CurrentLock.token()).start();
        }

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce("threadSubclass")
        public void threadSubclass() {
            new Thread() {
                @Override
                public void run() {
                    importer.launch();
                }
            }.start();
        }

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce("taskClass")
        public void taskClass() {
            pool.submit(new Import(importer));
        }

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce("variable")
        public void variable() {
            Runnable task = importer::launch;
            String.join("", "not", "a", "wait");
            pool.execute(task);
        }

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce("wrapper")
        public void wrapper() {
            pool.execute(wrap(importer::launch));
        }

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce("helper")
        public void helper() {
            inBackground(newTask());
        }

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce("otherBean")
        public void otherBean() {
            importer.launchOn(pool);
        }

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce("loop")
        public void loop() {
            List.of(1, 2).forEach(tenant -> pool.execute(importer::launch));
        }

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce("earlierWait")
        public void earlierWait() {
            CompletableFuture.runAsync(() -> { }).join();
            pool.execute(importer::launch);
            pool.execute(release::join);
        }
    }

    public static class Awaited extends Jobs {
        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce(value = "submit", takeOver = true)
        public void submit() throws Exception {
            pool.submit(() -> site.launch("a", "millis")).get();
        }

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce(value = "runAsync", takeOver = true)
        public void runAsync() {
            CompletableFuture.runAsync(importer::launch).join();
        }

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce(value = "thread", takeOver = true)
        public void thread() throws Exception {
            Thread thread = new Thread(importer::launch);
            thread.start();
            thread.join();
        }

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce(value = "latch", takeOver = true)
        public void latch() throws Exception {
            var done = new CountDownLatch(1);
            executor.execute(() -> {
                importer.launch();
                done.countDown();
            });
            done.await();
        }

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce(value = "taskClass", takeOver = true)
        public void taskClass() throws Exception {
            pool.submit(new Import(importer)).get();
        }

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce(value = "helper", takeOver = true)
        public void helper() throws Exception {
            inBackground(wrap(newTask())).get();
        }

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce(value = "otherBean", takeOver = true)
        public void otherBean() {
            importer.launchOn(pool).join();
        }

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce(value = "stream", takeOver = true)
        public void stream() {
            Stream.of(pool).map(importer::launchOn).forEach(CompletableFuture::join);
        }

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce(value = "invokeAll", takeOver = true)
        public void invokeAll() throws Exception {
            pool.invokeAll(List.of(() -> site.launch("a", "millis")));
        }

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce(value = "asyncBean", takeOver = true)
        public void asyncBean() {
            background.launch();
        }

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce(value = "otherBackgroundWork", takeOver = true)
        public void otherBackgroundWork() {
            Runnable other = release::join;
            Runnable launch = importer::launch;
            launch.run();
            executor.execute(other);
            new Thread(release::join).start();
            background.await(release);
        }
    }

    static class Daily extends Jobs {
        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce("nightly")
        public void run() {
            Executor direct = Runnable::run;
            direct.execute(importer::launch);
        }
    }

    static class Slow extends Jobs {
        @Autowired
        Events events;
        private volatile Future<?> launch;

        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce("nightly")
        public void run() throws Exception {
            launch = pool.submit(() -> {
                work(events, "preparing");
                importer.launch();
            });
            launch.get();
        }

        Future<?> launch() {
            return launch;
        }
    }

    @Test
    void anUnawaitedLaunchPreventsStartupUnlessItIsAllowed() throws Exception {
        assertStartFails("wait with Future.get()", beans(Daily.class), cron, "url=" + url,
            "async=false");
        jobs(Daily.class, "lockkeeper.allow-unawaited-launch=true").run();
        assertDoneOnce(1);
    }

    @Test
    void eachUnawaitedLaunchIsRejectedBeforeItBegins() throws Exception {
        Unawaited jobs = jobs(Unawaited.class);
        for (Method method : methodsOf(Unawaited.class)) {
            assertFails(jobs, method, "does not wait for it");
        }
        assertEquals(List.of(), statuses());
    }

    @Test
    void eachAwaitedLaunchDecidesTheOutcomeOfItsRun() throws Exception {
        Awaited jobs = jobs(Awaited.class);
        for (Method method : methodsOf(Awaited.class)) {
            site.onItem = item -> Integer.parseInt("x");
            assertFails(jobs, method, "did not complete");
            site.onItem = item -> CurrentLock.lease().check();
            ReflectionUtils.invokeMethod(method, jobs);
            assertEquals(OnceRecord.State.COMPLETED, state(method.getName()));
            assertEquals(ITEMS, database.update("DELETE FROM done"), method.getName());
        }
    }

    @Test
    void anUnrelatedLaunchIsNotPartOfARun() throws Exception {
        CountDownLatch finish = block(new FutureTask<>(callOf(jobs(Slow.class))));
        site.onItem = item -> Integer.parseInt("x");
        Importer importer = site.context.getBean(Importer.class);
        importer.launch();
        importer.launchOn(new SimpleAsyncTaskExecutor()).join();
        assertEquals(List.of("FAILED", "FAILED"), statuses());
        site.onItem = item -> assertNull(CurrentLock.run());
        importer.launch();
        importer.launchOn(new SimpleAsyncTaskExecutor()).join();
        assertEquals(2 * ITEMS, database.update("DELETE FROM done"));
        site.onItem = item -> { };
        finish.countDown();
        await(() -> state("nightly") != OnceRecord.State.RUNNING);
        assertDoneOnce(1);
    }

    @Test
    void aTaskCannotLaunchAfterALossHasEndedTheWait() throws Exception {
        Slow job = jobs(Slow.class);
        var run = new FutureTask<>(callOf(job));
        CountDownLatch finish = block(run);
        server.loseLock("nightly");
        assertThrows(ExecutionException.class, run::get);
        finish.countDown();
        String message = assertThrows(ExecutionException.class, job.launch()::get).getMessage();
        assertTrue(message.contains("lost its lock"), message);
        assertEquals(List.of(), statuses());
    }

    private static Callable<Void> callOf(Slow job) {
        return () -> {
            job.run();
            return null;
        };
    }

    private static List<Class<?>> beans(Class<?> jobs) {
        return List.of(Site.class, BatchImporter.class, AsyncImporter.class,
            SimpleAsyncTaskExecutor.class, jobs);
    }

    private <T> T jobs(Class<T> type, String... properties) {
        site = siteOf(start(beans(type), Stream.concat(Stream.of(properties),
            Stream.of(cron, "url=" + url, "async=false")).toArray(String[]::new)));
        return site.context.getBean(type);
    }

    private static List<Method> methodsOf(Class<?> type) {
        return Stream.of(type.getMethods()).filter(it -> it.isAnnotationPresent(RunOnce.class))
            .toList();
    }

    private void assertFails(Jobs jobs, Method method, String cause) throws Exception {
        String message = assertThrows(IllegalStateException.class,
            () -> ReflectionUtils.invokeMethod(method, jobs), method.getName()).getMessage();
        assertTrue(message.contains(cause), message);
        assertEquals(OnceRecord.State.FAILED, state(method.getName()));
    }
}
