package lockkeeper;

import java.time.Duration;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.function.Predicate;

/**
 * A thread-safe view of a held lock. Only {@link #confirm} performs I/O. Listeners and futures run
 * on background threads, where they may block without delaying heartbeats.
 */
public class Lease {
    final Hold hold;

    Lease(Hold hold) {
        this.hold = hold;
    }

    /** Returns the name of the lock. */
    public final String name() {
        return hold.name;
    }

    /**
     * Returns the fencing token, which exceeds that of every earlier grant of this lock. Send it
     * with each write, and make the resource reject a token below the highest that it has seen.
     */
    public final long token() {
        hold.noteUse();
        return hold.token;
    }

    /** Returns the 64 bits of the session ID. The command line shows them as hex digits. */
    public final long sessionId() {
        return hold.session.id;
    }

    /** Returns the current state, according to the local clock. */
    public final LeaseState state() {
        return status().state();
    }

    /** Returns whether the state is {@code HELD} or {@code SUSPENDED}. */
    public final boolean isHeld() {
        hold.noteDependent();
        return hold.report(hold.session.loss(hold)) == null;
    }

    /**
     * Checks that the lock is still held. This is cheap enough to call in a loop.
     *
     * @throws LockLostException if the lock was lost or released
     */
    public final void check() {
        hold.noteUse();
        LossReason loss = hold.report(hold.session.loss(hold));
        if (loss != null) {
            throw new LockLostException(hold, loss);
        }
    }

    /** Returns why the lock is no longer held, or an empty value while it is held. */
    public final Optional<LossReason> lossReason() {
        return Optional.ofNullable(status().loss());
    }

    /** Returns whether an operator has revoked the lock. See {@link #revoked}. */
    public final boolean isRevoked() {
        return reportRevocation(status());
    }

    /** Returns how long the lock stays held without further renewals, or zero if it is lost. */
    public final Duration remaining() {
        return Duration.ofNanos(status().remainingNanos());
    }

    /**
     * Verifies with a majority of the servers that the lock is still held.
     *
     * @throws LockLostException if the lock is no longer held
     * @throws UnavailableException if no server can verify it within the TTL or the connect
     *     timeout, whichever is longer
     */
    public final void confirm() throws InterruptedException {
        check();
        Response response = Queries.send(hold.session, Requests.confirm(hold.number));
        if (Failure.isRefusal(response, Response.Refused.NOT_HELD)) {
            throw new LockLostException(hold.session.notHeld(hold));
        }
        // The response may have been delayed past the deadline.
        check();
        if (!(response instanceof Response.Granted)) {
            throw Failure.of(response).exception();
        }
    }

    /**
     * Reports each change of the state to {@code listener}, in order. If the state is not
     * {@code HELD}, the listener first receives the current state. A release is reported as
     * {@code LOST}, with {@link LossReason#RELEASED}.
     */
    public final void onStateChange(Consumer<LeaseState> listener) {
        Objects.requireNonNull(listener, "listener");
        Executor serial = Background.serial();
        AtomicReference<LeaseState> last = new AtomicReference<>(LeaseState.HELD);
        hold.isLossObservable = true;
        hold.session.watch(hold, status -> {
            if (last.get() != status.state()) {
                serial.execute(Background.bind(listener, status.state()));
                last.set(status.state());
            }
        });
    }

    /** Returns a new future that completes when the lock is lost or released. */
    public final CompletableFuture<LossReason> lost() {
        return when(status -> status.loss() != null, Hold.Status::loss);
    }

    /**
     * Returns a new future that completes when an operator revokes the lock, or when the lock is
     * lost or released. After a revocation, finish the work and release the lock. Otherwise, all
     * locks of this client are lost within one TTL.
     */
    public final CompletableFuture<Void> revoked() {
        return when(status -> reportRevocation(status) || status.loss() != null, status -> null);
    }

    @Override
    public final String toString() {
        return getClass().getSimpleName() + "[" + name() + ", token " + hold.token + ", "
            + hold.session.status(hold).state() + "]";
    }

    private Hold.Status status() {
        Hold.Status status = hold.session.status(hold);
        hold.report(status.loss());
        return status;
    }

    private boolean reportRevocation(Hold.Status status) {
        if (status.isRevoked()) {
            hold.isRevocationSeen = true;
        }
        return status.isRevoked();
    }

    private <T> CompletableFuture<T> when(Predicate<Hold.Status> condition,
            Function<Hold.Status, T> value) {
        CompletableFuture<T> future = new CompletableFuture<>();
        Consumer<Hold.Status> completion = status -> future.complete(value.apply(status));
        Hold.Watcher watcher = status -> {
            if (condition.test(status)) {
                if (status.loss() != null) {
                    hold.isLossKnown = true;
                }
                Background.execute(Background.bind(completion, status));
            }
        };
        hold.isLossObservable = true;
        hold.session.watch(hold, watcher);
        future.whenComplete((result, error) -> hold.session.unwatch(hold, watcher));
        return future;
    }
}
