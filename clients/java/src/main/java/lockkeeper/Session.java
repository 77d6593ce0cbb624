package lockkeeper;

import java.security.SecureRandom;
import java.util.ArrayList;
import java.util.HexFormat;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.LockSupport;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Consumer;
import java.util.function.Supplier;

/**
 * A session: its lease, its holds and its requests. A session that has ended is never reused.
 *
 * <p>One lock guards the session, its {@link Driver}, {@link Calls} and {@link Holds}. No thread
 * performs network I/O or runs user code with that lock. Every thread checks the deadline as soon
 * as it has the lock, so a late confirmation cannot revive a lease.
 *
 * <p>Only the client's own threads wait for the lock. A caller uses the {@link Mailbox} if the lock
 * is busy. A virtual thread always does, because it could lose its carrier while it has the lock.
 * So does a thread whose stack is nearly full.
 *
 * <p>The timers and the cleanup are repeated after an {@link Error}. An error in any other change
 * may leave the requests inconsistent, so the session is reported as lost and left to expire.
 */
final class Session {
    enum Phase { OPENING, OPEN, CLOSING, OVER }

    /** How much longer than the TTL {@link #close} waits for the session's thread. */
    private static final long CLOSE_SLACK = TimeUnit.SECONDS.toNanos(2);
    private static final long CLOSE_WARNING_DELAY = TimeUnit.SECONDS.toNanos(1);
    /** Created early, because a class stays unusable if a full heap fails its initialization. */
    private static final Failure EXPIRED = Failure.lost(LossReason.EXPIRED);
    private static final System.Logger.Level LOSS_LEVEL = System.Logger.Level.WARNING;
    private static final HexFormat HEX = HexFormat.of();
    private static final SecureRandom RNG = new SecureRandom();

    final long id = RNG.longs().filter(value -> value != 0).findFirst().orElseThrow();
    final byte[] secret = new byte[16];
    final Settings settings;
    final ReentrantLock lock = new ReentrantLock();
    final Holds holds = new Holds(this);
    final Calls calls = new Calls(holds, this::defer);
    final Scopes scopes = new Scopes();
    final SessionStatus status;
    /** The writer to wake once the lock is released, or null. */
    Thread dueWriter;

    private final CompletableFuture<Boolean> ended = new CompletableFuture<>();
    /** These two are linked early. See {@link Background#bind}. */
    private final Runnable signalEnd = () -> ended.complete(true);
    private final Supplier<Void> sweepTask = this::sweep;
    private final Thread thread = Background.clientThread("session", this::run);
    private final Mailbox mailbox = new Mailbox(this, thread);
    private final Drain drain = new Drain(this);
    private final Watchdog watchdog;
    private final Driver driver;
    private final long createdAt;
    /** The results to pass on once the lock is released, or null. */
    private List<Runnable> deliveries;
    private volatile Phase phase = Phase.OPENING;
    /** The state that the watchers last received. */
    private LeaseState state = LeaseState.HELD;
    /** The error for new requests, or null while the session accepts them. */
    private Failure refusal;
    private long now;
    private volatile long wakeAt;
    private volatile boolean isSweepDue;
    private volatile boolean isTickDue;

    /** {@code first} is an established connection to use, or null. */
    Session(Settings settings, Connection first, SessionStatus status) {
        this.settings = settings;
        this.status = status;
        RNG.nextBytes(secret);
        createdAt = settings.clock().now();
        watchdog = new Watchdog(settings.clock(), scopes);
        driver = new Driver(this, first);
    }

    void start() {
        try {
            watchdog.start();
            thread.start();
        } catch (Error noThread) {
            watchdog.end(LossReason.EXPIRED);
            mailbox.close();
            update(() -> finish(EXPIRED));
            throw noThread;
        }
    }

    // The following methods do not use the lock.

    boolean isUsable() {
        return watchdog.lossAt(settings.clock().now()) == null;
    }

    boolean isClosing() {
        return drain.hasStarted();
    }

    /** Compares the deadline with the clock. Returns why the handle has ended, or null. */
    LossReason loss(Hold hold) {
        return lossAt(hold, settings.clock().now());
    }

    /** Whether the lock is still held, even if a closing client has reported it as lost. */
    boolean isGranted(Hold hold) {
        return hold.loss == null && isUsable();
    }

    /** Leaves a release to the session's next tick. Allocates no memory. */
    void releaseLater(Hold hold) {
        hold.isReleaseDue = true;
        isSweepDue = true;
    }

    Hold.Status status(Hold hold) {
        return statusAt(hold, settings.clock().now());
    }

    /** Makes the session's thread run its timers now. */
    void wake() {
        isTickDue = true;
        LockSupport.unpark(thread);
    }

    // The following methods take the lock.

    /** Checks the deadline and runs {@code action} with the lock, possibly on another thread. */
    <T> T locked(Supplier<T> action) {
        if (Background.isClientThread()) {
            return lockAndApply(action);
        }
        InterruptScope.notePendingInterrupt();
        try {
            if (StackProbe.hasSpace() && !Thread.currentThread().isVirtual()
                    && !lock.hasQueuedThreads() && lock.tryLock()) {
                try {
                    return apply(action);
                } finally {
                    unlockAndDeliver();
                }
            }
            return mailbox.call(action);
        } finally {
            InterruptScope.noteRestoredInterrupt();
        }
    }

    <T> T lockAndApply(Supplier<T> action) {
        lock.lock();
        try {
            return apply(action);
        } finally {
            unlockAndDeliver();
        }
    }

    void update(Runnable action) {
        locked(() -> {
            action.run();
            return null;
        });
    }

    void submit(Call call) {
        update(() -> add(call));
    }

    /** Submits a request that records a job's outcome and may release its lock. */
    void submitEnding(Call call) {
        update(() -> {
            holds.beginEnding(call.hold);
            add(call);
        });
    }

    void abandon(Call call) {
        update(() -> calls.abandon(call));
    }

    /** Releases a handle. Returns null, or the reason why the handle had already ended. */
    LossReason release(Hold hold, Consumer<Response> receiver) {
        try {
            hold.noteClosed();
            return locked(() -> {
                LossReason loss = hold.loss;
                if (loss == null && hold.isStopped) {
                    // A listener may close the handle before the interrupted work has ended.
                    releaseLater(hold);
                    wake();
                    loss = LossReason.RELEASED;
                } else if (loss == null) {
                    sendRelease(hold, receiver);
                } else if (loss == LossReason.FORCED && driver.isGateway()) {
                    holds.acknowledgeLoss(hold);
                }
                drain.wake();
                return loss;
            });
        } catch (Error error) {
            releaseLater(hold);
            if (receiver != null) {
                receiver.accept(Failure.unknown("the release continues after " + error));
            }
            return null;
        }
    }

    /** Handles a NOT_HELD response, and returns the best known reason for the loss. */
    LossReason notHeld(Hold hold) {
        return locked(() -> {
            if (hold.loss == null) {
                holds.lose(hold.number, LossReason.FORCED);
            }
            return hold.loss;
        });
    }

    /** Reports the current status and every change to {@code watcher}. */
    void watch(Hold hold, Hold.Watcher watcher) {
        update(() -> {
            watcher.changed(snapshot(hold));
            if (hold.loss == null && !hold.isEnding) {
                hold.watchers.add(watcher);
            }
        });
    }

    void unwatch(Hold hold, Hold.Watcher watcher) {
        update(() -> hold.watchers.remove(watcher));
    }

    /** Registers work, or throws if it must not start. */
    void startWork(InterruptScope scope) {
        Failure failure = locked(() -> {
            if (!drain.admits(scope)) {
                return Failure.CLOSED;
            }
            // The check comes second, because the watchdog stops after it has handled a loss.
            scopes.add(scope);
            Hold.Status status = snapshot(scope.hold);
            if (status.loss() != null) {
                scopes.remove(scope);
                return Failure.lost(scope.hold, status.loss());
            }
            scope.changed(status);
            scope.hold.watchers.add(scope);
            return null;
        });
        if (failure != null) {
            throw failure.exception();
        }
    }

    void endWork(InterruptScope scope) {
        try {
            update(() -> {
                scopes.remove(scope);
                drain.wake();
            });
        } catch (Error error) {
            isSweepDue = true;
        }
    }

    /** Returns the request's queue position if a server is available, otherwise a failure. */
    Response whyUnanswered(Call call) {
        return locked(() -> driver.whyUnanswered(call, now));
    }

    /** Implements {@link Lockkeeper#close}. */
    void close() {
        List<Thread> caller = List.of(Thread.currentThread());
        update(() -> drain.join(caller));
        long start = System.nanoTime();
        boolean hasWarned = false;
        do {
            // A shutdown hook closes the client on behalf of the threads that call System.exit.
            if (Shutdown.hasStarted()) {
                List<Thread> exiting =
                    locked(drain::users).stream().filter(Shutdown::isExiting).toList();
                update(() -> drain.join(exiting));
            }
            long waited = System.nanoTime() - start;
            if (!hasWarned && waited >= Math.min(CLOSE_WARNING_DELAY, settings.ttl() / 2)) {
                hasWarned = true;
                String names = locked(drain::openNames);
                if (!names.isEmpty()) {
                    Shutdown.warn("close() is waiting up to one TTL for these locks: " + names
                        + "; release them before you close the client");
                }
            }
            if (waited >= settings.ttl() + CLOSE_SLACK) {
                watchdog.end(LossReason.RELEASED);
                return;
            }
        } while (Waits.getUninterruptibly(ended, Waits.PARK_MAX) == null);
    }

    // The following methods require the lock.

    boolean isLeftToExpire() {
        return drain.hasTimedOut();
    }

    Phase phase() {
        return phase;
    }

    /** Returns the time at which the current thread checked the deadline. */
    long now() {
        return now;
    }

    /** Returns the deadline, or null before the session is open. */
    Deadline deadline() {
        return watchdog.deadline();
    }

    Hold.Status snapshot(Hold hold) {
        return statusAt(hold, now);
    }

    void open(Deadline first) {
        watchdog.arm(first);
        phase = Phase.OPEN;
        publishState();
    }

    void confirm(long sent) {
        deadline().confirm(sent);
        publishState();
    }

    void sendRelease(Hold hold, Consumer<Response> receiver) {
        holds.end(hold, LossReason.RELEASED);
        // A caller claims the hold before it checks for a loss, so no work can have started.
        byte[] body =
            hold.isUnclaimed ? Requests.cancel(hold.number, true) : Requests.release(hold.number);
        Call call = new Call(Call.Kind.RELEASE, body, receiver);
        call.hold = hold;
        call.unusedAcquire = hold.isUnclaimed ? hold.number : 0;
        add(call);
    }

    /** Makes the session's thread run its timers no later than {@code time}. */
    void wakeBy(long time) {
        if (time < wakeAt) {
            wakeAt = time;
            LockSupport.unpark(thread);
        }
    }

    /** Ends the session locally. After an error, the next thread with the lock repeats this. */
    void finish(Failure why) {
        if (phase == Phase.OVER) {
            return;
        }
        if (refusal == null) {
            refusal = why;
        }
        holds.loseAll(watchdog.end(why.loss() != null ? why.loss() : LossReason.RELEASED));
        if (why.loss() == LossReason.EXPIRED) {
            calls.undoUnusedAttempts(this);
        }
        calls.end(refusal);
        driver.dropLink();
        defer(signalEnd);
        phase = Phase.OVER;
        wake();
        if (refusal.loss() != null && !isLeftToExpire()) {
            log(LOSS_LEVEL, "lost: " + refusal.message());
        }
    }

    void log(System.Logger.Level level, String message) {
        Background.log(level, "session " + HEX.toHexDigits(id) + ": " + message);
    }

    private LossReason lossAt(Hold hold, long time) {
        LossReason loss = hold.isStopped ? LossReason.RELEASED : hold.loss;
        if (loss == null && hold.isEnding) {
            return LossReason.RELEASED;
        }
        return loss != null ? loss : watchdog.lossAt(time);
    }

    private Hold.Status statusAt(Hold hold, long time) {
        LossReason loss = lossAt(hold, time);
        boolean isRevoked = holds.isRevoked(hold);
        if (loss != null) {
            return new Hold.Status(LeaseState.LOST, loss, isRevoked, false, 0);
        }
        Deadline deadline = deadline();
        boolean isPaused =
            deadline.hasJumped(settings.clock().jumpedNanos()) || deadline.isPauseSuspected();
        return new Hold.Status(isPaused ? LeaseState.SUSPENDED : deadline.stateAt(time), null,
            isRevoked, isPaused, deadline.expiry() - time);
    }

    private <T> T apply(Supplier<T> action) {
        observe();
        try {
            T result = action.get();
            watchdog.setRevoked(holds.isAnyRevoked());
            if (refusal == null && drain.advance()) {
                refusal = Failure.CLOSED;
                phase = Phase.CLOSING;
                driver.close(now);
            }
            driver.flush();
            return result;
        } catch (Error error) {
            abort();
            throw error;
        }
    }

    /** Performs the cleanup that callers have left to the session's thread. */
    private Void sweep() {
        isSweepDue = false;
        scopes.removeEnded();
        holds.acknowledgeLosses();
        if (isClosing()) {
            drain.sweep();
            return null;
        }
        for (Hold hold : holds.handles()) {
            if (hold.isReleaseDue && hold.isStopped && scopes.uses(hold)) {
                isSweepDue = true;
            } else if (hold.isReleaseDue) {
                hold.noteClosed();
                sendRelease(hold, null);
            }
        }
        return null;
    }

    private void abort() {
        watchdog.end(LossReason.EXPIRED);
        wake();
    }

    private void add(Call call) {
        if (refusal != null || isClosing() && call.kind == Call.Kind.ACQUIRE) {
            calls.deliver(call, refusal != null ? refusal : Failure.CLOSED);
            return;
        }
        calls.add(call);
        if (driver.disconnection() != null) {
            wakeBy(call.expiresAt);
        }
    }

    private void observe() {
        now = settings.clock().now();
        LossReason loss = watchdog.lossAt(now);
        if (loss != null) {
            finish(Failure.lost(loss));
        } else if (phase == Phase.OPEN) {
            if (deadline().compareClocks(now, settings.clock().jumpedNanos())) {
                wakeBy(now);
            }
            publishState();
        }
    }

    private void publishState() {
        LeaseState current = deadline().stateAt(now);
        if (current != state) {
            holds.publishAll();
            state = current;
        }
    }

    private void defer(Runnable delivery) {
        if (deliveries == null) {
            deliveries = new ArrayList<>();
        }
        deliveries.add(delivery);
    }

    /** Allocates no memory, not even for an iterator. */
    private void unlockAndDeliver() {
        List<Runnable> due = deliveries;
        Thread writer = dueWriter;
        deliveries = null;
        dueWriter = null;
        lock.unlock();
        LockSupport.unpark(writer);
        for (int index = 0; due != null && index < due.size(); index++) {
            try {
                Background.retryOnFullHeap(due.get(index));
            } catch (RuntimeException | Error error) {
                Background.report(error);
            }
        }
    }

    private void run() {
        boolean hasFailed = false;
        while (true) {
            try {
                if (!step()) {
                    return;
                }
                hasFailed = false;
            } catch (RuntimeException | Error error) {
                if (!hasFailed) {
                    Background.report(error);
                }
                hasFailed = true;
                isTickDue = true;
                Waits.park(Waits.RETRY_DELAY);
            }
        }
    }

    /** Performs the work that is due, and waits for more. Returns false at the end. */
    private boolean step() {
        mailbox.runBatch();
        if (isTickDue || settings.clock().now() >= wakeAt) {
            isTickDue = false;
            tick();
        }
        if (phase == Phase.OVER) {
            mailbox.close();
            while (!Background.startWorkers()) {
                Waits.park(Waits.PARK_MAX);
            }
            return false;
        }
        if (!isTickDue && mailbox.isEmpty()) {
            Waits.park(wakeAt - settings.clock().now());
        }
        return true;
    }

    private void tick() {
        lock.lock();
        try {
            observe();
            if (phase == Phase.OPEN && now - wakeAt > driver.responseTimeout() / 2) {
                deadline().suspectPause(now);
                publishState();
            }
            wakeAt = Math.min(now + Waits.PARK_MAX, runTimers());
            if (isSweepDue || isClosing()) {
                apply(sweepTask);
            }
            status.update(this, driver.disconnection() == null);
        } finally {
            unlockAndDeliver();
        }
        Background.startWorkers();
    }

    private long runTimers() {
        if (now >= drain.endsAt()) {
            if (holds.hasHandles() && !isLeftToExpire()) {
                drain.timeOut();
                defer(signalEnd);
            } else {
                finish(Failure.CLOSED);
            }
        }
        if (phase == Phase.OVER) {
            return now;
        }
        long next = Math.min(drain.endsAt(), driver.runTimers(now));
        Failure disconnection = driver.disconnection();
        try {
            if (!calls.isIdle() && (disconnection != null || calls.hasPostponed())) {
                next = Math.min(next, calls.expire(now, disconnection));
            }
            driver.flush();
        } catch (Error error) {
            abort();
            throw error;
        }
        if (phase == Phase.OPENING && now - createdAt >= settings.connectTimeout()
                && !calls.hasCallers()) {
            finish(disconnection);
        }
        return phase == Phase.OPEN ? Math.min(next, deadline().nextChange(now)) : next;
    }
}
