package lockkeeper.spring;

import java.util.HashSet;
import java.util.Objects;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.Delayed;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.function.BooleanSupplier;
import java.util.function.Predicate;
import java.util.function.Supplier;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.scheduling.concurrent.ExecutorConfigurationSupport;
import org.springframework.scheduling.concurrent.ThreadPoolTaskExecutor;
import org.springframework.scheduling.concurrent.ThreadPoolTaskScheduler;
import org.springframework.util.function.SingletonSupplier;

/**
 * The thread pool bean that a run's thread belongs to. If runs occupy all its threads, an
 * {@code @Async} call in its queue could never start, so the waiting run executes that call itself.
 * This happens in an application whose only executor is its scheduler.
 */
final class OwnPool {
    private record Pool(Predicate<Thread> isMember, ThreadPoolExecutor executor) { }

    private static final Pool NONE = new Pool(thread -> false, null);

    private final Instance instance;
    private final Supplier<Pool> pool;
    private final Queue<Runnable> blocked = new ConcurrentLinkedQueue<>();

    OwnPool(Instance instance, Thread thread) {
        this.instance = instance;
        pool = SingletonSupplier.of(() -> find(thread));
    }

    /** Proceeds to Spring's advice, which does not reveal its executor or its task. */
    Object submit(MethodInvocation invocation) throws Throwable {
        if (!isOccupied()) {
            return invocation.proceed();
        }

        Queue<Runnable> queue = pool.get().executor.getQueue();
        Set<Runnable> before = new HashSet<>(queue);
        Object result = invocation.proceed();
        queue.stream().filter(task -> !before.contains(task) && isDue(task)).forEach(blocked::add);
        return result;
    }

    /** Runs the run's queued calls until {@code stops} holds. Returns false if none waits. */
    boolean runBlockedTasks(BooleanSupplier stops) {
        boolean hasTasks = !blocked.isEmpty();
        while (!blocked.isEmpty() && !stops.getAsBoolean()) {
            Runnable task = blocked.remove();
            if (pool.get().executor.remove(task)) {
                task.run();
            }
        }
        return hasTasks;
    }

    private Pool find(Thread thread) {
        ThreadPoolExecutor observed = instance.poolThreads.poolOf(thread);
        if (observed != null) {
            return new Pool(it -> instance.poolThreads.poolOf(it) == observed, observed);
        }

        return instance.context
            .getBeansOfType(ExecutorConfigurationSupport.class, false, false).values().stream()
            .filter(bean -> threadsOf(bean).test(thread))
            .map(OwnPool::poolOf).filter(Objects::nonNull).findFirst().orElse(NONE);
    }

    private boolean isOccupied() {
        Pool own = pool.get();
        return own != NONE && own.executor.getCorePoolSize() <= instance.runs.stream()
            .filter(run -> own.isMember.test(run.thread)).count();
    }

    private static boolean isDue(Runnable task) {
        return !(task instanceof Delayed delayed) || delayed.getDelay(TimeUnit.NANOSECONDS) <= 0;
    }

    private static Predicate<Thread> threadsOf(ExecutorConfigurationSupport bean) {
        String names = ExecutorShutdown.threadNamesOf(bean);
        return thread -> thread.getName().matches(names);
    }

    private static Pool poolOf(ExecutorConfigurationSupport bean) {
        return switch (bean) {
            case ThreadPoolTaskExecutor it -> new Pool(threadsOf(it), it.getThreadPoolExecutor());
            case ThreadPoolTaskScheduler it ->
                new Pool(threadsOf(it), it.getScheduledThreadPoolExecutor());
            default -> null;
        };
    }
}
