package lockkeeper.spring;

import java.lang.ref.WeakReference;
import java.lang.reflect.Method;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Future;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.BooleanSupplier;
import java.util.stream.Collectors;
import lockkeeper.spring.support.Frame;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.util.ClassUtils;

/** The {@code @Async} calls of one run. Its monitor guards the start and the end of each call. */
final class AsyncCalls {
    /** A future that completes or is cancelled sends no signal, nor does a discarded task. */
    private static final long POLL_MS = 100;

    private final Instance instance;
    private final Frame frame;
    private final OwnPool pool;
    private final StartWait startWait;
    private final Set<Call> pending = ConcurrentHashMap.newKeySet();
    private final Semaphore drained = new Semaphore(0);
    private final AtomicReference<IllegalStateException> failure = new AtomicReference<>();
    private volatile boolean isStopping;
    private volatile boolean wereStopped;
    private long count;
    /** Whether a call was submitted or has ended since the last poll. */
    private boolean hasProgressed;

    /** Call this on the run's thread. */
    AsyncCalls(Instance instance, Frame frame) {
        this.instance = instance;
        this.frame = frame;
        pool = new OwnPool(instance, Thread.currentThread());
        startWait = new StartWait(instance, pool, frame.run());
    }

    synchronized Call add(MethodInvocation invocation) {
        Call call = new Call(invocation);
        pending.add(call);
        count++;
        hasProgressed = true;
        return call;
    }

    /** Returns how many calls the run has made. */
    synchronized long count() {
        return count;
    }

    /**
     * Waits for all calls, and returns their {@link #count}. An interrupt stays pending. After it,
     * or once {@code mustStop} holds, running calls are interrupted, and no further call starts.
     */
    long awaitEnd(BooleanSupplier mustStop, Runnable onStop) {
        BooleanSupplier stops =
            () -> wereStopped || Thread.currentThread().isInterrupted() || mustStop.getAsBoolean();
        boolean isInterrupted = false;
        startWait.reset();
        try {
            while (true) {
                synchronized (this) {
                    List.copyOf(pending).forEach(Call::poll);
                    if (pending.isEmpty()) {
                        return count;
                    }
                    checkProgress();
                }

                isInterrupted |= Thread.interrupted();
                if (!isStopping && (isInterrupted || stops.getAsBoolean())) {
                    onStop.run();
                    stop();
                } else if (isStopping || !pool.runBlockedTasks(stops)) {
                    isInterrupted |= !pause();
                }
            }
        } finally {
            startWait.reset();
            if (isInterrupted) {
                Thread.currentThread().interrupt();
            }
        }
    }

    /** Throws if a call never started, or failed without a future that could tell the method. */
    void requireNoFailure() {
        if (failure.get() != null) {
            throw failure.get();
        }
    }

    /** Returns whether a call was told to stop, or was not allowed to start. */
    boolean wereStopped() {
        return wereStopped;
    }

    /** See {@link JobRun#noteInterruptOf}. */
    synchronized void noteInterruptOf(String pattern) {
        if (pending.stream().anyMatch(it -> it.thread != null
                && it.thread.getName().matches(pattern))) {
            wereStopped = true;
        }
    }

    /** Fails a stalled run. Its calls do not start if their executor reaches them later. */
    private void checkProgress() {
        if (hasProgressed || pending.stream().anyMatch(Call::hasStarted)) {
            hasProgressed = false;
            startWait.reset();
            return;
        }
        if (!startWait.isStalled(
                pending.stream().map(it -> it.executor).collect(Collectors.toSet()))) {
            return;
        }

        var cause = new RejectedExecutionException("its executor started no @Async call for "
            + startWait.limit.toSeconds() + " s. If runs occupy all its threads, use a "
            + "ThreadPoolTaskExecutor bean, or give the calls another executor. If it is busy with "
            + "other tasks, raise the timeout of @RunOnce");
        for (Call call : List.copyOf(pending)) {
            call.fail("did not run", cause);
            call.end();
        }
    }

    private synchronized void stop() {
        isStopping = true;
        for (Call call : pending) {
            wereStopped = true;
            if (call.thread != null) {
                call.thread.interrupt();
            }
        }
    }

    /** Returns false if the thread was interrupted. */
    private boolean pause() {
        try {
            drained.tryAcquire(POLL_MS, TimeUnit.MILLISECONDS);
            drained.drainPermits();
            return true;
        } catch (InterruptedException interrupt) {
            return false;
        }
    }

    /** One call, from its submission until its work has ended. */
    final class Call {
        private final Method method;
        private final String executor;
        /** Only the executor's task keeps the invocation reachable. */
        private final WeakReference<MethodInvocation> task;
        /** The future that the caller received, or null. A plain future is also the task. */
        private volatile WeakReference<Future<?>> promise = new WeakReference<>(null);
        /** Keeps the future until the first poll, which must see an earlier cancellation. */
        private volatile Future<?> retained;
        /** The future that the method returned, or null. */
        private Future<?> result;
        /** The thread while the method runs, and otherwise null. */
        private Thread thread;

        private Call(MethodInvocation invocation) {
            method = invocation.getMethod();
            executor = AsyncActivity.executorOf(invocation);
            task = new WeakReference<>(invocation);
        }

        Object submit(MethodInvocation invocation) throws Throwable {
            try {
                Future<?> future = (Future<?>) pool.submit(invocation);
                retained = future;
                promise = new WeakReference<>(future);
                return future;
            } catch (Throwable rejection) {
                synchronized (AsyncCalls.this) {
                    end();
                }
                throw rejection;
            }
        }

        Object execute(MethodInvocation invocation) throws Exception {
            start();

            Object value = null;
            boolean isInterrupted = false;
            try {
                value = frame.call(invocation::proceed);
                return value;
            } catch (Exception | Error error) {
                isInterrupted = error instanceof InterruptedException;
                if (!Future.class.isAssignableFrom(method.getReturnType())) {
                    fail("failed", error);
                }
                throw error;
            } finally {
                finish(value, isInterrupted || Thread.currentThread().isInterrupted());
            }
        }

        private void start() {
            synchronized (AsyncCalls.this) {
                if (isStopping || !pending.contains(this) || !frame.run().lease().isHeld()) {
                    throw new CancellationException("not starting " + name()
                        + ", because the run of " + frame.run().key() + " was stopped");
                }
                thread = Thread.currentThread();
            }
        }

        private void finish(Object value, boolean isInterrupted) {
            synchronized (AsyncCalls.this) {
                thread = null;
                hasProgressed = true;
                // A caller that cancels its own call has decided to do without it.
                if (isInterrupted && !isCancelled()) {
                    wereStopped = true;
                }

                if (value instanceof Future<?> future && !future.isDone()) {
                    result = future;
                } else {
                    end();
                }
            }
        }

        /** Ends a call that has no thread, and will not make further progress for this run. */
        private void poll() {
            if (thread != null) {
                return;
            }

            // An executor that shuts down cancels the tasks in its queue.
            if (isStopping || isCancelled() && instance.isClosing()) {
                wereStopped = true;
                end();
            } else if (isCancelled() || (result != null ? result.isDone() : isSettled())) {
                end();
            } else if (result == null && task.refersTo(null)) {
                fail("did not run", new RejectedExecutionException("its executor discarded it"));
                end();
            } else if (result == null && !(retained instanceof CompletableFuture)) {
                retained = null;
            }
        }

        private boolean hasStarted() {
            return thread != null || result != null;
        }

        private boolean isCancelled() {
            return promise.get() instanceof Future<?> future && future.isCancelled();
        }

        /** An executor can reject a call by failing its future, which the method has received. */
        private boolean isSettled() {
            return promise.get() instanceof Future<?> future && future.isDone();
        }

        private void fail(String what, Throwable cause) {
            failure.compareAndSet(null, new IllegalStateException("the run of " + frame.run().key()
                + " is not complete, because its @Async call of " + name() + " " + what, cause));
        }

        private void end() {
            pending.remove(this);
            if (pending.isEmpty()) {
                drained.release();
            }
        }

        private String name() {
            return ClassUtils.getQualifiedMethodName(method);
        }
    }
}
