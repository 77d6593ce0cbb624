package lockkeeper;

import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Set;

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
    /** Whether a thread other than the owner may depend on the lock. */
    volatile boolean isShared;

    Hold(Session session, Call call, long token, Grant grant) {
        this.session = session;
        this.token = token;
        this.grant = grant;
        name = call.lock;
        number = call.id;
        owner = call.caller;
    }

    /** Records that the current thread works under the lock. */
    void noteUse() {
        if (!isShared && owner != Thread.currentThread()) {
            isShared = true;
        }
    }
}
