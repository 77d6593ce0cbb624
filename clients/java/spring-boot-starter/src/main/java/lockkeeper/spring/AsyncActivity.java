package lockkeeper.spring;

import java.lang.reflect.Method;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import lockkeeper.spring.support.Frame;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.support.AopUtils;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.scheduling.annotation.Async;

/** What shows that an executor is busy with other work, and is not blocked by waiting runs. */
final class AsyncActivity {
    /** The threads that only wait for the calls of their run to start, or to take over a run. */
    final Set<Thread> waiting = ConcurrentHashMap.newKeySet();

    private final ThreadPools pools;
    /** The running {@code @Async} calls of all callers. */
    private final Map<Thread, MethodInvocation> running = new ConcurrentHashMap<>();

    AsyncActivity(ThreadPools pools) {
        this.pools = pools;
    }

    /** Returns the executor's name in the call's annotation, which is empty for the default. */
    static String executorOf(MethodInvocation call) {
        Class<?> target = call.getThis() == null ? null : AopUtils.getTargetClass(call.getThis());
        Method method = AopUtils.getMostSpecificMethod(call.getMethod(), target);
        Async async = AnnotatedElementUtils.findMergedAnnotation(method, Async.class);
        if (async == null) {
            async =
                AnnotatedElementUtils.findMergedAnnotation(method.getDeclaringClass(), Async.class);
        }
        return async == null ? "" : async.value();
    }

    /** Does the work of a call on its executor's thread. */
    Object execute(MethodInvocation call, Frame.Work work) throws Throwable {
        Thread thread = Thread.currentThread();
        // A waiting run can execute a call itself.
        waiting.remove(thread);

        boolean isOutermost = running.putIfAbsent(thread, call) == null;
        try {
            return work.call();
        } finally {
            if (isOutermost) {
                running.remove(thread);
            }
        }
    }

    /** Returns whether one of the executors runs a call that is not a waiting run. */
    boolean isRunningCallsOn(Set<String> executors) {
        return running.entrySet().stream().anyMatch(
            it -> !waiting.contains(it.getKey()) && executors.contains(executorOf(it.getValue())));
    }

    /** Returns whether a known pool has queued tasks, and a thread that will reach them. */
    boolean hasMovingQueue() {
        return pools.all().anyMatch(
            pool -> pool.dueTasks().findAny().isPresent() && !pool.isFilledBy(waiting.stream()));
    }
}
