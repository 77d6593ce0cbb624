package lockkeeper;

import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.atomic.AtomicReference;

/** One handle of a granted lock. Changes to its state require the session's lock. */
final class Hold implements Response {
    /** Observes a hold. It is called with the session's lock, and must not block. */
    interface Watcher {
        void changed(Status status);
    }

    /** A snapshot of a hold. {@code loss} is null unless the state is LOST. */
    record Status(LeaseState state, LossReason loss, boolean isRevoked, boolean isPauseSuspected,
            long remainingNanos) { }

    /** The state that all handles of a re-entered lock share. */
    static final class Grant {
        /** The number of the Acquire. Events can use it even after its handle was released. */
        final long number;
        final Set<Hold> handles = new HashSet<>(2);
        volatile boolean isRevoked;
        volatile boolean isOverLimit;
        LossReason loss;

        Grant(long number) {
            this.number = number;
        }
    }

    final Session session;
    final String name;
    final long number;
    final long token;
    final Grant grant;
    final List<Watcher> watchers = new ArrayList<>(0);
    volatile LossReason loss;
    /** The thread that received the handle, or null if that is unknown. */
    volatile Thread owner;
    /** The owner's open handles, or null. */
    volatile OpenLocks openLocks;
    /** The first other thread that used the handle. */
    final AtomicReference<Thread> user = new AtomicReference<>();
    /** Whether anything but the owner and that user may depend on the lock. */
    volatile boolean isShared;
    /** Whether a thread other than the owner has worked under the lock. */
    volatile boolean isHandedOver;
    /** Whether the owner has been notified of the loss. */
    volatile boolean isLossKnown;
    /** The latest thread that has seen the loss. */
    volatile Thread lossSeenBy;
    /** Whether any thread may know of a loss, through a check or a listener. */
    volatile boolean isLossObservable;
    /** Whether a check or a future has told the application of a revocation. */
    volatile boolean isRevocationSeen;
    /** Whether this is the lock of a run-once job. */
    volatile boolean isOnce;
    /** See {@link AttemptLease#markInterrupted}. */
    volatile boolean isMarkedInterrupted;
    /** The state of the job, if the acquire request has returned it. */
    volatile Response.Begun begun;
    /** Whether a release must undo an attempt that no caller has received. */
    volatile boolean isUnclaimed;
    /** Whether a request in flight may release the lock, together with recording an outcome. */
    volatile boolean isEnding;
    /** Whether a closing client or a hold limit reports a loss, although the lock is held. */
    volatile boolean isStopped;
    /** Whether the application has closed the handle, and the session must still release it. */
    volatile boolean isReleaseDue;

    Hold(Session session, Call call, long token, Grant grant) {
        this.session = session;
        this.token = token;
        this.grant = grant;
        name = call.lock;
        number = call.id;
        owner = call.caller;
        isUnclaimed = call.beginsJob && call.queued == null;
    }

    /** Records that the current thread works under the lock. */
    void noteUse() {
        noteDependent();
        if (!isHandedOver && owner != Thread.currentThread()) {
            isHandedOver = true;
        }
    }

    /** Records that the current thread works under the lock or monitors it. */
    void noteDependent() {
        Thread current = Thread.currentThread();
        if (!isShared && owner != current && user.get() != current
                && !user.compareAndSet(null, current)) {
            isShared = true;
        }
    }

    /** Returns {@code reason}, which may be null, and records whether the owner has seen a loss. */
    LossReason report(LossReason reason) {
        if (reason != null) {
            isLossObservable = true;
            lossSeenBy = Thread.currentThread();
        }
        if (reason != null && owner == Thread.currentThread()) {
            isLossKnown = true;
        }
        return reason;
    }

    void noteClosed() {
        if (openLocks != null) {
            openLocks.remove(this);
        }
    }
}
