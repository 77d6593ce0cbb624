package lockkeeper;

import java.time.Instant;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.BooleanSupplier;
import java.util.function.Function;

/**
 * A run that this client must perform. It holds the key's lock until {@link #done}, {@link #undone}
 * or {@link #failed} records the outcome. If the attempt is closed or loses its lock first, the key
 * is interrupted.
 *
 * <p>Recording an outcome takes at most the connect timeout, and an interrupt does not end it.
 *
 * @param <T> the job's result
 */
public final class Attempt<T> extends AttemptLease implements AutoCloseable {
    private final OnceJob job;
    private final Function<T, Json.Encoded> encoder;
    private final AtomicBoolean hasEnded = new AtomicBoolean();

    Attempt(Hold hold, OnceJob job, Function<T, Json.Encoded> encoder, Instant scheduledAt,
            List<Long> earlierAttempts) {
        super(hold, scheduledAt, earlierAttempts);
        this.job = job;
        this.encoder = encoder;
    }

    /** Runs {@code work} as in {@link HeldLock#call}. Record the outcome afterwards. */
    public <R, E extends Exception> R call(LockedCallable<R, E> work)
            throws E, InterruptedException {
        return InterruptScope.call(hold, false, work);
    }

    /**
     * Records that the job completed, stores its result and releases the lock. It does so even if
     * the thread has been interrupted.
     *
     * @throws LockLostException if the lock was already lost, so that the key is interrupted
     * @throws UnknownOutcomeException if no server responded in time. The client keeps retrying
     *     until its lease expires.
     * @throws NoResultException if the result is not JSON of at most 32 KiB. The job is then
     *     recorded as completed, without a result.
     * @throws ConfigException if the result is an unfinished future, a stream or a publisher. The
     *     run is then recorded as failed.
     */
    public void done(T result) {
        recordDone(result);
    }

    /** Records that this attempt had no effect, which restores the key's previous state. */
    public void undone() {
        end(Requests.endOnceUndone(hold.number, true));
    }

    /** Records that the job failed and may be partly done. The key is then interrupted. */
    public void failed() {
        end(Requests.endOnceFailed(hold.number, ""));
    }

    /** Releases the lock in the background, unless an outcome is being recorded. */
    @Override
    public void close() {
        if (!hasEnded.getAndSet(true)) {
            hold.session.release(hold, null);
        }
    }

    /** Runs the work and records its outcome. */
    <E extends Exception> T complete(OnceWork<T, E> work) throws E, InterruptedException {
        Instant start = Instant.ofEpochMilli(hold.session.settings.clock().wallMillis());
        AtomicBoolean hasStarted = new AtomicBoolean();
        T result;
        try {
            result = this.<T, E>call(lease -> {
                hasStarted.set(true);
                return callNotingStop(work);
            });
        } catch (Exception | Error error) {
            recordFailure(error, hasStarted.get());
            throw error;
        }

        if (hold.isMarkedInterrupted) {
            close();
            throw OnceInterruptedException.stopped(this, start);
        }

        try {
            return recordDone(result).returned(result);
        } catch (LockLostException lost) {
            // The work ran, so the caller must not treat the error as retryable.
            throw new WorkInterruptedException(hold, lost.reason(), result, null);
        }
    }

    private Json.Encoded recordDone(T result) {
        try {
            Json.Encoded encoded = encodeOrFail(result);
            store(encoded);
            return encoded;
        } finally {
            close();
        }
    }

    /** Marks the attempt as interrupted if the work returns after it was told to stop. */
    private <E extends Exception> T callNotingStop(OnceWork<T, E> work)
            throws E, InterruptedException {
        BooleanSupplier wasStopped = InterruptScope.watchForStop();
        T result = work.call(new AttemptLease(hold, scheduledAt().orElse(null), earlierAttempts()));

        // The scope reports the loss of the job's own lock.
        if (wasStopped.getAsBoolean() && hold.session.loss(hold) == null) {
            markInterrupted();
        }
        return result;
    }

    /** The encoder throws if the work is unfinished, or can still be rolled back. */
    private Json.Encoded encodeOrFail(T result) {
        try {
            return encoder.apply(result);
        } catch (RuntimeException unfinished) {
            recordFailure(unfinished, true);
            throw unfinished;
        }
    }

    /** Records the completion, and only then reports a result that could not be encoded. */
    void store(Json.Encoded result) {
        // A closing client still holds the lock, but work that saw the loss may have stopped early.
        if (hold.isLossObservable && !hasEnded.get()) {
            check();
        }
        if (result.error() != null) {
            end(Requests.endOnceNotStored(hold.number));
            throw result.error();
        }
        end(Requests.endOnceDone(hold.number, result.bytes()));
    }

    private void end(byte[] body) {
        CompletableFuture<Response> result = new CompletableFuture<>();
        Call call = new Call(Call.Kind.ONCE, body, response -> {
            LossReason loss = Failure.isRefusal(response, Response.Refused.NOT_HELD)
                ? hold.session.notHeld(hold) : null;
            hold.session.release(hold, null);
            result.complete(loss != null ? Failure.lost(loss) : interpret(response));
        });
        call.hold = hold;
        if (hasEnded.getAndSet(true)) {
            throw new IllegalStateException("the attempt has already ended");
        }
        try {
            hold.noteClosed();
            if (!hold.session.isGranted(hold)) {
                hold.session.release(hold, null);
                check();
            }
            // Nothing else releases the lock until the response arrives, even if the caller stops
            // waiting or closes the client.
            hold.isShared = true;
            hold.session.submitEnding(call);
        } catch (Error error) {
            hold.session.releaseLater(hold);
            throw error;
        }
        Response response =
            Waits.getUninterruptibly(result, hold.session.settings.connectTimeout());
        if (response == null) {
            throw new UnknownOutcomeException(
                "no server has responded yet; retrying in the background");
        }
        if (!(response instanceof Response.Done)) {
            throw Failure.of(response).exception();
        }
    }

    private Response interpret(Response response) {
        if (response instanceof Failure failure) {
            // The request may have arrived before the session ended.
            return Failure.unknown("no server confirmed it: " + failure.message());
        }
        // An extra run is not stored if its key has no record.
        boolean isUnrecordedExtra =
            job.isExtra() && Failure.isRefusal(response, Response.Refused.NOT_BEGUN);
        return isUnrecordedExtra || response instanceof Response.Released ? new Response.Done()
            : response;
    }

    void recordFailure(Throwable error, boolean hasStarted) {
        if (hold.isMarkedInterrupted) {
            close();
            return;
        }
        try {
            // Only the class is stored, because a message may contain secrets.
            end(hasStarted ? Requests.endOnceFailed(hold.number, error.getClass().getName() + "\n")
                : Requests.endOnceUndone(hold.number, true));
        } catch (LockkeeperException unrecorded) {
            if (!(error instanceof LockLostException)) {
                error.addSuppressed(unrecorded);
            }
        }
    }
}
