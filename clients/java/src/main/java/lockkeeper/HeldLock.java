package lockkeeper;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Consumer;

/**
 * A held lock. Any thread may use or release it. It stays held until it is released or lost. See
 * also {@link Lockkeeper#close}.
 */
public final class HeldLock extends Lease implements AutoCloseable {
    private static final long CLOSE_TIMEOUT = TimeUnit.SECONDS.toNanos(2);

    /** The response to the first release, which later calls share. */
    private final AtomicReference<CompletableFuture<Response>> release = new AtomicReference<>();
    /** Unlike a loss that fails a pending release, this one may have affected the work. */
    private volatile LossReason lossBeforeRelease;

    HeldLock(Hold hold) {
        super(hold);
    }

    /** Like {@link #call}, for work without a result. */
    public <E extends Exception> void run(LockedRunnable<E> work) throws E, InterruptedException {
        call(lease -> {
            work.run(lease);
            return null;
        });
    }

    /**
     * Runs {@code work} on the calling thread, and interrupts that thread if the lock is lost. The
     * lock stays held afterwards. Work that cannot be interrupted should call {@link Lease#check}.
     *
     * <p>This method clears its own interrupt before it throws. It preserves an interrupt from
     * another source, with one exception, because a thread has only one interrupt flag: an
     * interrupt that arrives after the loss, or whose flag is clear at the time of the loss, can
     * merge with this method's interrupt.
     *
     * @throws LockLostException if the lock was lost before the work started
     * @throws ClientClosedException if the client is closing, unless a run-once job is the caller
     * @throws WorkInterruptedException if the lock was lost during the work
     */
    public <T, E extends Exception> T call(LockedCallable<T, E> work)
            throws E, InterruptedException {
        return InterruptScope.call(hold, false, work);
    }

    /**
     * Returns another handle with the same fencing token. The lock is released with its last
     * handle. A second {@link LockRequest#acquire} would queue behind this lock instead.
     *
     * @throws LockLostException if this handle is no longer held
     */
    public HeldLock reenter() throws InterruptedException {
        check();
        byte[] body = Requests.reenter(name(), token());
        OpenLocks locks = hold.owner == Thread.currentThread() ? hold.openLocks : null;
        return new HeldLock(new Acquisition(() -> hold.session, name(), body, hold, null)
            .await(Waits.FOREVER, locks, false));
    }

    /**
     * Releases the lock and waits for the cluster's confirmation. The release continues in the
     * background after an interrupt or a timeout. A later call reports the same release's outcome.
     *
     * @throws LockLostException if the lock was lost before the release
     * @throws UnknownOutcomeException if no server responded within the connect timeout
     */
    public void release() throws InterruptedException {
        confirmRelease(Waits.get(startRelease(), hold.session.settings.connectTimeout()));
    }

    /** Like {@link #release}, but returns at once. The future fails if no confirmation arrives. */
    public CompletableFuture<Void> releaseAsync() {
        return startRelease().thenAcceptAsync(HeldLock::confirmRelease, Background::execute);
    }

    /**
     * Releases the lock, and waits up to 2 s for the confirmation. The release then continues in
     * the background. After an earlier release or close, this method never throws.
     *
     * @throws LockLostException if the lock was lost, unless this thread or the acquiring thread
     *     has already seen the loss, or a {@link #lost} future has reported it
     */
    @Override
    public void close() {
        boolean isFirst = release.get() == null;
        boolean isKnown = hold.isLossKnown || hold.lossSeenBy == Thread.currentThread();
        LossReason loss = closeAndFindLoss() ? LossReason.FORCED : lossBeforeRelease;
        if (isFirst && !isKnown && loss != null) {
            throw new LockLostException(LockLostException.isOverLimit(hold), loss,
                "lock " + name() + " was lost before close(), so check the effects of its work");
        }
    }

    /**
     * Like {@link #close}, for a caller that has checked the lock at the end of its work. Returns
     * whether the servers had already released the lock, which that check could not know.
     */
    boolean closeAndFindLoss() {
        try {
            Response response = Waits.getUninterruptibly(startRelease(), CLOSE_TIMEOUT);
            return Failure.isRefusal(response, Response.Refused.NOT_HELD);
        } catch (Error error) {
            hold.session.releaseLater(hold);
            return false;
        }
    }

    private CompletableFuture<Response> startRelease() {
        CompletableFuture<Response> response = new CompletableFuture<>();
        Consumer<Response> receiver = response::complete;
        if (!release.compareAndSet(null, response)) {
            return release.get();
        }
        LossReason loss = hold.session.release(hold, receiver);
        if (loss != null) {
            lossBeforeRelease = loss;
            response.complete(Failure.lost(hold, loss));
        }
        return response;
    }

    private static void confirmRelease(Response response) {
        if (response == null) {
            throw new UnknownOutcomeException("no server has confirmed the release yet");
        }
        if (Failure.isRefusal(response, Response.Refused.NOT_HELD)) {
            throw new LockLostException(LossReason.FORCED);
        }
        if (!(response instanceof Response.Released)) {
            throw Failure.of(response).exception();
        }
    }
}
