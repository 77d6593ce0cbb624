package lockkeeper.spring;

import java.util.Collections;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.WeakHashMap;
import java.util.concurrent.Delayed;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.function.Predicate;
import java.util.stream.Stream;
import org.springframework.context.ApplicationContext;
import org.springframework.scheduling.concurrent.ConcurrentTaskExecutor;
import org.springframework.scheduling.concurrent.ExecutorConfigurationSupport;
import org.springframework.scheduling.concurrent.ThreadPoolTaskExecutor;
import org.springframework.scheduling.concurrent.ThreadPoolTaskScheduler;

/** The application's thread pools that reveal their threads and their queues. */
final class ThreadPools {
    record Pool(Predicate<Thread> isMember, ThreadPoolExecutor executor) {
        /** Returns the queued tasks that wait only for a thread. */
        Stream<Runnable> dueTasks() {
            return executor.getQueue().stream().filter(task -> !(task instanceof Delayed delayed)
                || delayed.getDelay(TimeUnit.NANOSECONDS) <= 0);
        }

        /** Returns whether a new task must wait for one of these threads. */
        boolean isFilledBy(Stream<Thread> threads) {
            return Math.max(1, executor.getCorePoolSize()) <= threads.filter(isMember).count();
        }
    }

    private final ApplicationContext context;
    /** The keys are weak, because an executor can be a prototype bean. */
    private final Set<Object> observed =
        Collections.synchronizedSet(Collections.newSetFromMap(new WeakHashMap<>()));
    /** The JDK's pools reveal their threads only to their factory. */
    private final Map<Thread, ThreadPoolExecutor> jdkThreads =
        Collections.synchronizedMap(new WeakHashMap<>());

    ThreadPools(ApplicationContext context) {
        this.context = context;
    }

    /** Does nothing unless the object is a pool of Spring or the JDK, or the adapter for one. */
    void observe(Object object) {
        Object executor = object instanceof ConcurrentTaskExecutor adapter
            ? adapter.getConcurrentExecutor() : object;
        if (executor instanceof ExecutorConfigurationSupport) {
            observed.add(executor);
        } else if (executor instanceof ThreadPoolExecutor pool && observed.add(pool)) {
            ThreadFactory factory = pool.getThreadFactory();
            pool.setThreadFactory(worker -> factory.newThread(() -> {
                jdkThreads.put(Thread.currentThread(), pool);
                worker.run();
            }));
        }
    }

    Optional<Pool> poolOf(Thread thread) {
        return Optional.ofNullable(asPool(jdkThreads.get(thread)))
            .or(() -> all().filter(pool -> pool.isMember.test(thread)).findFirst());
    }

    Stream<Pool> all() {
        // A bean that precedes the starter's post-processor has not been observed.
        var beans = context.getBeansOfType(ExecutorConfigurationSupport.class, false, false);
        return Stream.concat(beans.values().stream(), Stream.of(observed.toArray())).distinct()
            .map(this::asPool).filter(Objects::nonNull);
    }

    private Pool asPool(Object executor) {
        try {
            return switch (executor) {
                case ThreadPoolExecutor it -> new Pool(thread -> jdkThreads.get(thread) == it, it);
                case ThreadPoolTaskExecutor it ->
                    new Pool(threadsOf(it), it.getThreadPoolExecutor());
                case ThreadPoolTaskScheduler it ->
                    new Pool(threadsOf(it), it.getScheduledThreadPoolExecutor());
                case null, default -> null;
            };
        } catch (IllegalStateException notInitialized) {
            return null;
        }
    }

    private static Predicate<Thread> threadsOf(ExecutorConfigurationSupport executor) {
        String names = ExecutorShutdown.threadNamesOf(executor);
        return thread -> thread.getName().matches(names);
    }
}
