package lockkeeper;

import java.time.Duration;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;

/**
 * An immutable, reusable description of a lock request. The default mode is exclusive. All modes
 * share one FIFO queue. Locks are not reentrant: see {@link HeldLock#reenter}.
 */
public final class LockRequest {
    /** The timeout of a request that does not queue, unless a connect timeout is set. */
    private static final long TRY_TIMEOUT = TimeUnit.SECONDS.toNanos(5);
    private static final long RETRY_DELAY_MS = 1_000;

    private final Lockkeeper client;
    private final String name;
    private final byte[] mode;
    private final String purpose;
    private final Consumer<QueuePosition> onWait;
    private final long maxHold;

    LockRequest(Lockkeeper client, String name) {
        this(client, Requests.checked("the lock name", name), Requests.exclusiveMode(), "", null,
            Waits.FOREVER);
    }

    private LockRequest(Lockkeeper client, String name, byte[] mode, String purpose,
            Consumer<QueuePosition> onWait, long maxHold) {
        this.client = client;
        this.name = name;
        this.mode = mode;
        this.purpose = purpose;
        this.onWait = onWait;
        this.maxHold = maxHold;
    }

    /** Returns the name of the lock. */
    public String name() {
        return name;
    }

    /** Returns a request for a shared lock, which excludes only exclusive holders. */
    public LockRequest shared() {
        return new LockRequest(client, name, Requests.sharedMode(), purpose, onWait, maxHold);
    }

    /** Returns a request for {@code take} permits of a semaphore that has {@code of} permits. */
    public LockRequest permits(int take, int of) {
        if (take < 0 || of < 0) {
            throw new ConfigException("the number of permits must not be negative");
        }
        return new LockRequest(client, name, Requests.permitsMode(take, of), purpose, onWait,
            maxHold);
    }

    /** Returns a request with a description of at most 256 bytes, which other clients can see. */
    public LockRequest purpose(String text) {
        return new LockRequest(client, name, mode, Requests.checked("the purpose", text), onWait,
            maxHold);
    }

    /**
     * Returns a request that reports its position when it is queued, and after a reconnect that
     * shows a new position. The listener runs on a background thread, possibly after the grant.
     */
    public LockRequest onWait(Consumer<QueuePosition> listener) {
        return new LockRequest(client, name, mode, purpose, Objects.requireNonNull(listener),
            maxHold);
    }

    /**
     * Returns a request whose lock is reported as lost after {@code limit}, with the code
     * {@code LK-MAX-HOLD}. That interrupts its work. The lock is released only when it is closed
     * and the work has ended.
     */
    public LockRequest maxHold(Duration limit) {
        if (limit.isNegative() || limit.isZero()) {
            throw new ConfigException("the hold limit must be positive");
        }
        return new LockRequest(client, name, mode, purpose, onWait, Waits.nanos(limit));
    }

    /** Returns a reentrant view of this request that belongs to the locking thread. */
    public DistributedLock asLock() {
        return new DistributedLock(this, mode, client.entries);
    }

    /**
     * Waits until the lock is granted. The call also waits through outages, unless
     * {@link Lockkeeper.Builder#connectTimeout} is set. If the session expires, the request queues
     * again in a new session, unless the calling thread lost another lock with that session.
     *
     * @throws InterruptedException if the thread is interrupted, which cancels the request
     * @throws RefusedException if the cluster rejects the request
     * @throws LockLostException if an operator ends the session, or the calling thread has lost an
     *     outer lock with its session and has not been notified
     */
    public HeldLock acquire() throws InterruptedException {
        return new HeldLock(await(Waits.FOREVER));
    }

    /**
     * Like {@link #acquire()}, with a timeout. With a timeout of zero, the request does not queue.
     *
     * @throws LockTimeoutException if the lock is still held after the timeout
     * @throws LockBusyException if the lock is held and the timeout is zero
     * @throws UnavailableException if no server was available until the timeout
     */
    public HeldLock acquire(Duration timeout) throws InterruptedException {
        return new HeldLock(await(Waits.nanos(timeout)));
    }

    /**
     * Acquires the lock if it is available now, and otherwise returns an empty value.
     *
     * @throws UnavailableException if no server responds within the connect timeout, or within 5 s
     *     if none is set
     */
    public Optional<HeldLock> tryAcquire() throws InterruptedException {
        try {
            return Optional.of(new HeldLock(await(0)));
        } catch (LockBusyException busy) {
            return Optional.empty();
        }
    }

    /**
     * Like {@link #acquire()}, but returns at once. Cancelling the returned future, or completing
     * it with {@code orTimeout}, cancels the request. If {@code cancel} returns false, the future
     * may hold a lock to release. Cancelling a dependent future has no effect on the request.
     */
    public CompletableFuture<HeldLock> acquireAsync() {
        return acquisition(true).start(Waits.FOREVER, client.openLocks);
    }

    /** Like {@link #acquireAsync()}, with the timeout of {@link #acquire(Duration)}. */
    public CompletableFuture<HeldLock> acquireAsync(Duration timeout) {
        long nanos = Waits.nanos(timeout);
        return acquisition(nanos > 0).start(effective(nanos), client.openLocks);
    }

    /**
     * Leader election: runs {@code work} on the calling thread whenever this client holds the lock.
     * If the lock is lost or revoked, the work is interrupted, and the client queues again once the
     * work has ended. The method returns when the work returns while it holds the lock.
     *
     * <p>To stop, interrupt the thread or close the client. The lock is always released.
     *
     * @throws ClientClosedException if the client is closed
     * @throws LockkeeperException if acquiring the lock fails with a permanent error
     */
    public <E extends Exception> void keepRunning(LockedRunnable<E> work)
            throws E, InterruptedException {
        while (true) {
            HeldLock lock = acquireWithRetries();
            boolean hasReturned = false;
            boolean wasForced;
            try {
                InterruptScope.<Void, E>call(lock.hold, true, lease -> {
                    work.run(lease);
                    return null;
                });
                hasReturned = true;
            } catch (LockLostException lost) {
                if (lock.isHeld() && !lock.isRevoked()) {
                    // The work lost another lock.
                    throw lost;
                }
                Background.log(System.Logger.Level.INFO, lost.getMessage());
            } finally {
                wasForced = lock.closeAndFindLoss();
            }
            if (hasReturned && !wasForced) {
                return;
            }
        }
    }

    Response query(byte[] body, long timeout) throws InterruptedException {
        return Queries.send(client.session(), body, timeout);
    }

    /** Reads the record of the run-once key with this name. Returns null if there is none. */
    Response.Once record(long timeout) throws InterruptedException {
        Response response = query(Requests.getOnce(name), timeout);
        if (response instanceof Response.Once once) {
            return once;
        }
        if (Failure.isRefusal(response, Response.Refused.NOT_FOUND)) {
            return null;
        }
        throw Failure.of(response).exception();
    }

    /** {@code isRetry} means that the same call has already lost a session. */
    Response await(long timeout, boolean isRetry, JobStart job) throws InterruptedException {
        Acquisition acquisition = acquisition(timeout > 0);
        ProtoWriter begin = job.take();
        if (begin != null) {
            acquisition.begin(job, Requests.acquire(name, mode, timeout > 0, purpose, begin));
        }
        return acquisition.awaitOrReplay(effective(timeout), client.openLocks.get(), isRetry);
    }

    private Hold await(long timeout) throws InterruptedException {
        return acquisition(timeout > 0).await(effective(timeout), client.openLocks.get(), false);
    }

    private HeldLock acquireWithRetries() throws InterruptedException {
        while (true) {
            try {
                return acquire();
            } catch (LockkeeperException error) {
                // A revoked session ends within its TTL, and the retry then opens a new one.
                if (!error.isRetryable() && !error.code().equals("LK-REVOKED")) {
                    throw error;
                }
                Background.log(System.Logger.Level.WARNING,
                    "cannot acquire " + name + "; retrying: " + error.getMessage());
                Thread.sleep(RETRY_DELAY_MS);
            }
        }
    }

    private long effective(long timeout) {
        if (timeout > 0) {
            return timeout;
        }
        Settings settings = client.settings();
        return settings.limitsAcquire() ? settings.connectTimeout() : TRY_TIMEOUT;
    }

    private Acquisition acquisition(boolean waits) {
        byte[] body = Requests.acquire(name, mode, waits, purpose, null);
        return new Acquisition(client::session, name, body, null, onWait).limitedTo(maxHold);
    }
}
