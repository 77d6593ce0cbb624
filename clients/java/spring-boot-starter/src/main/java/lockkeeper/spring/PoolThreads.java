package lockkeeper.spring;

import java.util.Collections;
import java.util.Map;
import java.util.WeakHashMap;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.ThreadPoolExecutor;
import org.springframework.scheduling.concurrent.ConcurrentTaskExecutor;

/** Records the threads of the JDK's thread pool beans, which reveal them only to their factory. */
final class PoolThreads {
    private final Map<Thread, ThreadPoolExecutor> pools =
        Collections.synchronizedMap(new WeakHashMap<>());

    /** Does nothing unless the bean is such a pool, or Spring's adapter for one. */
    void observe(Object bean) {
        Object executor =
            bean instanceof ConcurrentTaskExecutor adapter ? adapter.getConcurrentExecutor() : bean;
        if (!(executor instanceof ThreadPoolExecutor pool)) {
            return;
        }

        ThreadFactory factory = pool.getThreadFactory();
        pool.setThreadFactory(worker -> factory.newThread(() -> {
            pools.put(Thread.currentThread(), pool);
            worker.run();
        }));
    }

    /** Returns null if the thread belongs to no observed pool. */
    ThreadPoolExecutor poolOf(Thread thread) {
        return pools.get(thread);
    }
}
