package lockkeeper.spring;

import java.util.HashSet;
import java.util.Optional;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.function.BooleanSupplier;
import java.util.function.Supplier;
import java.util.stream.Stream;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.util.function.SingletonSupplier;

/**
 * The thread pool that a run's thread belongs to. If runs and their standbys occupy all its
 * threads, an {@code @Async} call in its queue might never start, so the waiting run executes that
 * call itself. This happens in an application whose only executor is its scheduler.
 */
final class OwnPool {
    private final Instance instance;
    private final Supplier<Optional<ThreadPools.Pool>> pool;
    private final Queue<Runnable> blocked = new ConcurrentLinkedQueue<>();
    /** Whether a call was submitted without a search for its task in the pool's queue. */
    private volatile boolean hasUnseenCalls;

    OwnPool(Instance instance, Thread thread) {
        this.instance = instance;
        pool = SingletonSupplier.of(() -> instance.pools.poolOf(thread));
    }

    /** Returns whether the run's thread may be needed for a call that the run cannot execute. */
    boolean mayBlockCalls() {
        return pool.get().map(own -> hasUnseenCalls && own.dueTasks().findAny().isPresent()
            && own.isFilledBy(instance.activity.waiting.stream())).orElse(true);
    }

    /** Proceeds to Spring's advice, which does not reveal its executor or its task. */
    Object submit(MethodInvocation invocation) throws Throwable {
        ThreadPools.Pool own = pool.get().orElse(null);
        Stream<Thread> occupied = Stream.concat(instance.runs.stream().map(run -> run.thread),
            instance.activity.waiting.stream()).distinct();
        if (own == null || !own.isFilledBy(occupied)) {
            hasUnseenCalls = true;
            return invocation.proceed();
        }

        Set<Runnable> before = new HashSet<>(own.executor().getQueue());
        Object result = invocation.proceed();
        own.dueTasks().filter(task -> !before.contains(task)).forEach(blocked::add);
        return result;
    }

    /** Runs the run's queued calls until {@code stops} holds. Returns false if none waits. */
    boolean runBlockedTasks(BooleanSupplier stops) {
        boolean hasTasks = !blocked.isEmpty();
        while (!blocked.isEmpty() && !stops.getAsBoolean()) {
            Runnable task = blocked.remove();
            if (pool.get().orElseThrow().executor().remove(task)) {
                task.run();
            }
        }
        return hasTasks;
    }
}
