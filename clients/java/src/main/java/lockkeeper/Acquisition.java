package lockkeeper;

import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.function.Consumer;
import java.util.function.Supplier;

/**
 * One call that acquires or re-enters a lock. If the session times out while the call waits, the
 * call queues again in a new session. A blocking call fails instead if its thread lost another
 * lock, because that thread expects to hold both. A grant that follows a cancellation is released.
 */
final class Acquisition {
    private record Submitted(Session session, Call call) { }

    private final Supplier<Session> sessions;
    private final String name;
    private final byte[] body;
    private final Hold parent;
    private final Consumer<Response.Queued> onQueued;
    private final CompletableFuture<Response> result = new CompletableFuture<>();
    private volatile Submitted current;
    private volatile long maxHold = Waits.FOREVER;
    /** The job that the first request starts, and that request's body. Both may be null. */
    private volatile JobStart job;
    private volatile byte[] jobBody;
    /** The thread of a blocking call, or null. */
    private volatile Thread caller;
    /** The locks of that thread, or null. */
    private volatile OpenLocks openLocks;

    /** {@code parent} is the hold to re-enter, or null. {@code onWait} may be null. */
    Acquisition(Supplier<Session> sessions, String name, byte[] body, Hold parent,
            Consumer<QueuePosition> onWait) {
        this.sessions = sessions;
        this.name = name;
        this.body = body;
        this.parent = parent;
        Executor serial = onWait == null ? null : Background.serial();
        onQueued = onWait == null ? null : queued -> serial.execute(() -> onWait.accept(
            new QueuePosition(name, queued.position(), Optional.ofNullable(queued.holder()))));
    }

    /** Limits the hold to {@code nanos} from the grant. */
    Acquisition limitedTo(long nanos) {
        maxHold = nanos;
        return this;
    }

    /** Sends {@code combined} instead of the plain request in the first session. */
    void begin(JobStart start, byte[] combined) {
        job = start;
        jobBody = combined;
    }

    /** Blocks until the lock is granted, or throws. */
    Hold await(long timeout, OpenLocks locks, boolean isRetry) throws InterruptedException {
        return unwrap(awaitOrReplay(timeout, locks, isRetry));
    }

    /** Returns the {@link Hold}, or the server's report that the job has already completed. */
    Response awaitOrReplay(long timeout, OpenLocks locks, boolean isRetry)
            throws InterruptedException {
        StackProbe.requireSpace();
        if (Thread.interrupted()) {
            throw new InterruptedException();
        }
        caller = Thread.currentThread();
        openLocks = locks;
        submit(isRetry);
        try {
            if (Waits.get(result, timeout) == null) {
                timeOut(timeout);
            }
            Response response = result.join();
            if (response instanceof Response.Once || response instanceof Response.Begun) {
                return response;
            }
            Hold hold = unwrap(response);
            if (locks != null) {
                locks.add(hold);
            }
            return hold;
        } catch (InterruptedException | Error error) {
            cancel();
            throw error;
        }
    }

    /** Returns a future that completes in the background. Completing it cancels the request. */
    CompletableFuture<HeldLock> start(long timeout, ThreadLocal<OpenLocks> locks) {
        StackProbe.requireSpace();
        CompletableFuture<HeldLock> future = new LockFuture(locks, () -> stop(Failure.CLOSED));
        Runnable completion = () -> complete(future, result.join());
        Runnable handOver = () -> Background.execute(() -> Background.retryOnFullHeap(completion));
        result.thenRun(() -> Background.retryOnFullHeap(handOver));
        submit(false);
        if (timeout < Waits.FOREVER) {
            Background.execute(() -> {
                Future<?> timer = Background.schedule(timeout, () -> timeOut(timeout));
                result.thenRunAsync(() -> timer.cancel(false), Background::execute);
            });
        }
        return future;
    }

    private void complete(CompletableFuture<HeldLock> future, Response response) {
        try {
            Hold hold = unwrap(response);
            future.complete(new HeldLock(hold));
            HeldLock delivered = future.isCompletedExceptionally() ? null : future.getNow(null);
            if (delivered == null || delivered.hold != hold) {
                release(hold);
            }
        } catch (LockkeeperException error) {
            future.completeExceptionally(error);
        }
    }

    private void submit(boolean isRetry) {
        Session session;
        try {
            session = sessions.get();
        } catch (ClientClosedException closed) {
            result.complete(Failure.CLOSED);
            return;
        }
        LossReason outerLoss =
            parent == null && openLocks != null ? openLocks.takeLoss(session, name, isRetry) : null;
        if (outerLoss != null) {
            result.complete(Failure.lost(outerLoss));
            return;
        }
        byte[] combined = jobBody;
        jobBody = null;
        Call call = new Call(parent == null ? Call.Kind.ACQUIRE : Call.Kind.REENTER,
            combined != null ? combined : body, this::receive);
        if (combined != null) {
            call.beginsJob = true;
            job.sentAs(session, call);
        }
        call.lock = name;
        call.hold = parent;
        call.caller = caller;
        call.onQueued = onQueued;
        if (session.settings.limitsAcquire()) {
            call.expiresAt = session.settings.clock().now() + session.settings.connectTimeout();
        }
        current = new Submitted(session, call);
        session.submit(call);
        if (result.isDone()) {
            // A cancellation may have seen the previous call, or this one before its submission.
            session.abandon(call);
        }
    }

    private void receive(Response response) {
        if (parent == null && response instanceof Failure failure && failure.loss() != null
                && failure.loss().isSessionTimeout() && !result.isDone()) {
            submit(true);
            return;
        }
        if (response instanceof Hold hold && maxHold < Waits.FOREVER) {
            HoldLimit.start(hold, maxHold);
        }
        if (!result.complete(response) && result.join() != response) {
            release(response);
        }
    }

    private void timeOut(long timeout) {
        Submitted submitted = current;
        if (result.isDone()) {
            return;
        }
        Response why = submitted.session.whyUnanswered(submitted.call);
        stop(!(why instanceof Response.Queued queued) ? why : new Failure("timed out", null, () ->
            new LockTimeoutException(name, timeout / 1_000_000, queued.position(),
                queued.holder())));
    }

    private void cancel() {
        if (!stop(Failure.CLOSED)) {
            release(result.join());
        }
    }

    /** Ends the call with an error, unless it already has a result. */
    private boolean stop(Response why) {
        boolean isFirst = result.complete(why);
        if (isFirst) {
            Submitted submitted = current;
            submitted.session.abandon(submitted.call);
        }
        return isFirst;
    }

    private Hold unwrap(Response response) {
        if (response instanceof Hold hold) {
            return hold;
        }
        if (response instanceof Response.Refused refused
                && refused.code() == Response.Refused.BUSY) {
            throw new LockBusyException(name, refused.holder());
        }
        if (Failure.isRefusal(response, Response.Refused.NOT_HELD)) {
            // The lock was granted and force-released while the client was disconnected.
            throw new LockLostException(LossReason.FORCED);
        }
        throw Failure.of(response).exception();
    }

    private static void release(Response response) {
        if (response instanceof Hold hold) {
            hold.session.release(hold, null);
        }
    }
}
