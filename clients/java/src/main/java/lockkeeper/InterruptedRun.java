package lockkeeper;

import java.time.Instant;
import java.util.List;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Function;

/**
 * A run whose outcome is unknown. It holds the key's lock until the caller resolves the run with
 * {@link #again}, {@link #done} or {@link #undone}. If it is closed first, the key stays
 * interrupted.
 *
 * @param <T> the job's result
 */
public final class InterruptedRun<T> extends Lease implements AutoCloseable {
    private final OnceJob job;
    private final Function<T, Json.Encoded> encoder;
    private final Interruption interruption;
    private final AtomicBoolean isResolved = new AtomicBoolean();
    private volatile Attempt<T> attempt;

    InterruptedRun(Hold hold, OnceJob job, Function<T, Json.Encoded> encoder,
            Interruption interruption) {
        super(hold);
        this.job = job;
        this.encoder = encoder;
        this.interruption = interruption;
    }

    /** Returns the fencing tokens of the attempts. See {@link Interruption#attempts}. */
    public List<Long> attempts() {
        return interruption.attempts();
    }

    /** Returns when the interrupted run started. See {@link Interruption#since}. */
    public Instant since() {
        return interruption.since();
    }

    /** Records that the earlier attempts had no effect, and starts a new attempt. */
    public Attempt<T> again() throws InterruptedException {
        return begin(OnceJob.Again.SETTLED);
    }

    /**
     * Records that the run did complete, and stores its result. See {@link Attempt#done}.
     *
     * @throws NoResultException if the result cannot be stored. The run then stays unresolved.
     */
    public void done(T result) throws InterruptedException {
        recordDone(result);
    }

    /** Records that the earlier attempts had no effect, so that the next caller runs the job. */
    public void undone() throws InterruptedException {
        again().undone();
    }

    /** Releases the lock in the background. This also closes the attempt from {@link #again}. */
    @Override
    public void close() {
        isResolved.set(true);
        if (attempt != null) {
            attempt.close();
        } else {
            hold.session.release(hold, null);
        }
    }

    Interruption interruption() {
        return interruption;
    }

    Json.Encoded recordDone(T result) throws InterruptedException {
        Json.Encoded encoded = encoder.apply(result);
        if (encoded.error() != null) {
            throw encoded.error();
        }

        // With REPEAT, the earlier attempts stay unresolved until the result is stored.
        begin(OnceJob.Again.REPEAT).store(encoded);
        return encoded;
    }

    private Attempt<T> begin(OnceJob.Again again) throws InterruptedException {
        if (isResolved.getAndSet(true)) {
            throw new IllegalStateException("the run is already resolved or closed");
        }
        try {
            Response.Begun begun = job.begin(hold, again, Waits.FOREVER);
            if (begun.state() != Response.Begun.NOW) {
                throw Failure.of(begun).exception();
            }
            Instant scheduledAt = job.scheduledAt(hold, true);
            check();
            attempt = new Attempt<>(hold, job, encoder, scheduledAt, begun.attempts());
            return attempt;
        } finally {
            if (attempt == null) {
                close();
            }
        }
    }
}
