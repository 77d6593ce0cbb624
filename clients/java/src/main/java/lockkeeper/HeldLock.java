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
     * Releases the lock if it is still held, and waits up to 2 s for the confirmation. This method
     * never throws. To detect a lost lock, use {@link #run}, {@link #check} or {@link #release}.
     */
    @Override
    public void close() {
        try {
            Waits.getUninterruptibly(startRelease(), CLOSE_TIMEOUT);
        } catch (Error error) {
            hold.session.releaseLater(hold);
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
