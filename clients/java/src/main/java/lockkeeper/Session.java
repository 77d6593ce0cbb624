package lockkeeper;

import java.security.SecureRandom;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Consumer;
import java.util.function.Supplier;

/**
 * A session: its lease, its holds and its requests. A session that has ended is never reused.
 *
 * <p>One lock guards the session, its {@link Driver}, {@link Calls} and {@link Holds}. No thread
 * performs network I/O or runs user code with that lock. Every thread checks the deadline as soon
 * as it has the lock, so a late confirmation cannot revive a lease. A timer thread, which never
 * touches the network, enforces the deadline when no other thread is active.
 */
final class Session {
    enum Phase { OPENING, OPEN, CLOSING, OVER }

    /** Java's timers stop during a system suspend. This bounds the delay in noticing one. */
    private static final long WAIT_MAX = TimeUnit.MILLISECONDS.toNanos(250);
    private static final SecureRandom RNG = new SecureRandom();

    final long id = RNG.longs().filter(value -> value != 0).findFirst().orElseThrow();
    final byte[] secret = new byte[16];
    final Settings settings;
    final ReentrantLock lock = new ReentrantLock();
    final Holds holds = new Holds(this);
    final Calls calls = new Calls(holds, this::defer);
    final CompletableFuture<Boolean> ended = new CompletableFuture<>();

    private final Condition timer = lock.newCondition();
    private final Driver driver;
    private final long createdAt;
    /** The threads that run work under a lock, and the depth of their nested scopes. */
    private final Map<Thread, Integer> workers = new HashMap<>();
    private List<Runnable> deliveries = new ArrayList<>();
    private Phase phase = Phase.OPENING;
    private Deadline deadline;
    private LeaseState state = LeaseState.HELD;
    /** The error for new requests, or null while the session accepts them. */
    private volatile Failure refusal;
    private long now;
    private long wakeAt;
    private long closeBy = Long.MAX_VALUE;

    /** {@code first} is an established connection to use, or null. */
    Session(Settings settings, Connection first) {
        this.settings = settings;
        RNG.nextBytes(secret);
        createdAt = settings.clock().now();
        driver = new Driver(this, first);
    }

    void start() {
        Background.thread("session", this::runTimer).start();
    }

    // The following methods take the lock.

    /** Runs {@code action} with the lock, after checking the deadline. */
    <T> T locked(Supplier<T> action) {
        InterruptScope.notePendingInterrupt();
        lock.lock();
        try {
            observe();
            T result = action.get();
            endIfDrained();
            driver.flush();
            return result;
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

    /** Whether the session accepted requests when its deadline was last checked. */
    boolean isUsable() {
        return refusal == null;
    }

    void submit(Call call) {
        update(() -> add(call));
    }

    void abandon(Call call) {
        update(() -> calls.abandon(call));
    }

    /** Sends a query, and returns its response or a failure. */
    Response query(byte[] body) throws InterruptedException {
        CompletableFuture<Response> result = new CompletableFuture<>();
        Call call = new Call(Call.Kind.QUERY, body, result::complete);
        submit(call);
        try {
            long timeout = Math.max(settings.connectTimeout(), settings.ttl());
            Response response = Waits.get(result, timeout);
            return response != null ? response : whyUnanswered(call);
        } finally {
            if (!result.isDone()) {
                abandon(call);
            }
        }
    }

    /** Releases a handle. Returns null, or the reason why the handle had already ended. */
    LossReason release(Hold hold, Consumer<Response> receiver) {
        return locked(() -> {
            LossReason loss = hold.loss;
            if (loss == null) {
                holds.end(hold, LossReason.RELEASED);
                Call call = new Call(Call.Kind.RELEASE, Requests.release(hold.number), receiver);
                call.hold = hold;
                add(call);
            }
            return loss;
        });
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

    Hold.Status status(Hold hold) {
        return locked(() -> snapshot(hold));
    }

    /** Reports the current status and every change to {@code watcher}. */
    void watch(Hold hold, Hold.Watcher watcher) {
        update(() -> {
            watcher.changed(snapshot(hold));
            if (hold.loss == null) {
                hold.watchers.add(watcher);
            }
        });
    }

    void unwatch(Hold hold, Hold.Watcher watcher) {
        update(() -> hold.watchers.remove(watcher));
    }

    /** Records that the application has received an attempt, or throws if the lock is lost. */
    void claim(Hold hold) {
        LossReason loss = locked(() -> {
            hold.hasUnclaimedAttempt = false;
            return hold.loss;
        });
        if (loss != null) {
            throw new LockLostException(loss);
        }
    }

    /** Registers the current thread's work, unless the lock is lost. Returns the loss, or null. */
    LossReason startWork(Hold hold, Hold.Watcher watcher) {
        return locked(() -> {
            if (hold.loss == null) {
                hold.hasUnclaimedAttempt = false;
                workers.merge(Thread.currentThread(), 1, Integer::sum);
                watcher.changed(snapshot(hold));
                hold.watchers.add(watcher);
            }
            return hold.loss;
        });
    }

    void endWork(Hold hold, Hold.Watcher watcher) {
        update(() -> {
            hold.watchers.remove(watcher);
            workers.computeIfPresent(Thread.currentThread(),
                (thread, depth) -> depth == 1 ? null : depth - 1);
        });
    }

    /** Returns the request's queue position if a server is available, otherwise a failure. */
    Response whyUnanswered(Call call) {
        return locked(() -> {
            if (call.queued != null && !driver.isOutage(now)) {
                return call.queued;
            }
            if (call.postponement != null && call.queued == null) {
                return call.postponement;
            }
            Failure why = driver.disconnection();
            return why != null ? why : Failure.unreachable("the server has not responded");
        });
    }

    /**
     * Ends all holds and requests locally, which interrupts their work. The session ends on the
     * servers once that work has stopped. After the timeout, it is left to expire.
     */
    void close(long timeout) {
        update(() -> {
            // Work that closes its own client cannot wait for itself.
            workers.remove(Thread.currentThread());
            if (refusal == null) {
                List<Hold> unclaimed = holds.withUnclaimedAttempts();
                endLocally(Failure.CLOSED);
                unclaimed.forEach(hold -> calls.add(
                    new Call(Call.Kind.ONCE, Requests.endOnceUndone(hold.number), null)));
                closeBy = now + timeout;
                timer.signal();
            }
        });
    }

    // The following methods require the lock.

    Phase phase() {
        return phase;
    }

    /** Returns the time at which the current thread checked the deadline. */
    long now() {
        return now;
    }

    /** Returns the deadline, or null before the session is open. */
    Deadline deadline() {
        return deadline;
    }

    Hold.Status snapshot(Hold hold) {
        boolean isRevoked = holds.isRevoked(hold);
        return hold.loss != null ? new Hold.Status(LeaseState.LOST, hold.loss, isRevoked, false, 0)
            : new Hold.Status(state, null, isRevoked, deadline.isPauseSuspected(),
                deadline.expiry() - now);
    }

    void open(Deadline first) {
        deadline = first;
        phase = Phase.OPEN;
        applyDeadline();
    }

    void confirm(long sent) {
        deadline.confirm(sent);
        applyDeadline();
    }

    /** Makes the timer thread run no later than {@code time}. */
    void wakeBy(long time) {
        if (time < wakeAt) {
            wakeAt = time;
            timer.signal();
        }
    }

    void finish(Failure why) {
        if (phase == Phase.OVER) {
            return;
        }
        if (refusal == null) {
            endLocally(why);
        }
        phase = Phase.OVER;
        driver.dropLink();
        timer.signal();
        defer(() -> ended.complete(true));
        if (why.loss() != null) {
            log(System.Logger.Level.WARNING, "lost: " + why.message());
        }
    }

    void log(System.Logger.Level level, String message) {
        Background.log(level, "session " + HexFormat.of().toHexDigits(id) + ": " + message);
    }

    private void endLocally(Failure why) {
        refusal = why;
        holds.loseAll(why.loss() != null ? why.loss() : LossReason.RELEASED);
        calls.end(why);
    }

    /** Sends EndSession for a closed client, after its work and its rollbacks have ended. */
    private void endIfDrained() {
        if (refusal != null && (phase == Phase.OPENING || phase == Phase.OPEN)
                && workers.isEmpty() && calls.isIdle()) {
            phase = Phase.CLOSING;
            driver.close(now);
        }
    }

    private void add(Call call) {
        if (refusal != null) {
            calls.deliver(call, refusal);
            return;
        }
        calls.add(call);
        if (driver.disconnection() != null) {
            wakeBy(call.expiresAt);
        }
    }

    private void observe() {
        now = settings.clock().now();
        if (phase == Phase.OPEN) {
            if (deadline.compareClocks(now, settings.clock().jumpedNanos())) {
                wakeBy(now);
            }
            applyDeadline();
        }
    }

    private void applyDeadline() {
        LeaseState current = deadline.stateAt(now);
        if (current == LeaseState.LOST) {
            finish(Failure.lost(holds.isAnyRevoked() ? LossReason.REVOKED : LossReason.EXPIRED));
        } else if (current != state) {
            state = current;
            holds.publishAll();
        }
    }

    private void defer(Runnable delivery) {
        deliveries.add(delivery);
    }

    private void unlockAndDeliver() {
        List<Runnable> due = List.of();
        if (!deliveries.isEmpty()) {
            due = deliveries;
            deliveries = new ArrayList<>();
        }
        lock.unlock();
        due.forEach(Runnable::run);
    }

    private void runTimer() {
        try {
            boolean isRunning = true;
            while (isRunning) {
                isRunning = tick();
            }
        } finally {
            // Without this thread, nothing would renew the lease or report its expiry.
            update(() -> finish(Failure.lost(LossReason.EXPIRED)));
        }
    }

    /** Performs the work that is due, and waits for the next. Returns false at the end. */
    private boolean tick() {
        lock.lock();
        try {
            observe();
            if (phase == Phase.OPEN && now - wakeAt > driver.responseTimeout() / 2) {
                deadline.suspectPause(now);
                applyDeadline();
            }
            wakeAt = Math.min(now + WAIT_MAX, runTimers());
            if (phase != Phase.OVER && deliveries.isEmpty()) {
                timer.awaitNanos(wakeAt - now);
            }
            return phase != Phase.OVER;
        } catch (InterruptedException interrupt) {
            return false;
        } finally {
            unlockAndDeliver();
        }
    }

    private long runTimers() {
        if (now >= closeBy) {
            finish(Failure.CLOSED);
        }
        if (phase == Phase.OVER) {
            return now;
        }
        long next = driver.runTimers(now);
        Failure disconnection = driver.disconnection();
        if (disconnection != null || calls.hasPostponed()) {
            next = Math.min(next, calls.expire(now, disconnection));
        }
        driver.flush();
        if (phase == Phase.OPENING && now - createdAt >= settings.connectTimeout()
                && !calls.hasCallers()) {
            finish(disconnection);
        }
        return Math.min(next,
            phase == Phase.OPEN ? Math.min(closeBy, deadline.nextChange(now)) : closeBy);
    }
}
