package lockkeeper;

import com.fasterxml.jackson.core.type.TypeReference;
import java.lang.reflect.Type;
import java.time.Duration;
import java.time.Instant;
import java.time.ZoneId;
import java.util.HashSet;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.TimeUnit;
import java.util.function.BooleanSupplier;
import java.util.function.Consumer;
import java.util.function.Function;

/**
 * An immutable, reusable description of a run-once job. A call acquires the lock that has the key's
 * name, and the cluster records the start of the run before the work begins. A concurrent caller
 * waits for the lock, and then receives the stored result.
 *
 * <pre>{@code
 * Receipt receipt = client.once("charge/" + order.id()).input(order)
 *     .run(Receipt.class, lease -> charge(order, lease.token()));
 * }</pre>
 */
public final class OnceRequest {
    private final BootClock clock;
    private final Json json;
    /** See {@link Lockkeeper#addJobCheck}. */
    private final Runnable checks;
    /** Not changed after the constructor, so that the final field publishes it safely. */
    private final Options options;

    private static final class Options implements Cloneable {
        private LockRequest lock;
        private byte[] input = new byte[0];
        private long everyMs;
        private long keepMs;
        private long timeout = Waits.FOREVER;
        private boolean repeats;
        private boolean isExtra;
        private Schedule schedule;
        private Instant startedAt;
        private long clockOffsetMs;
        private boolean isRegistration;
        private Planner planner;
        private OnceJob.ScheduleCheck check = OnceJob.ScheduleCheck.SAME;

        Options copy() {
            try {
                return (Options) clone();
            } catch (CloneNotSupportedException error) {
                throw new AssertionError(error);
            }
        }
    }

    OnceRequest(LockRequest lock, BootClock clock, Json json, Runnable checks) {
        this.clock = clock;
        this.json = json;
        this.checks = checks;
        options = new Options();
        options.lock = lock;
    }

    private OnceRequest(OnceRequest base, Consumer<Options> change) {
        clock = base.clock;
        json = base.json;
        checks = base.checks;
        options = base.options.copy();
        change.accept(options);
    }

    /**
     * Associates the job's parameters with the key. A call with the same key and a different input
     * fails with {@code LK-OTHER-INPUT}. Only a hash of the input's canonical JSON is sent.
     *
     * @throws ConfigException if the input has no canonical JSON form, or that form omits a field
     */
    public OnceRequest input(Object input) {
        return new OnceRequest(this, next -> next.input = json.digest(input));
    }

    /**
     * Runs the job once per {@code interval}, which is from 1 s to 400 days. A run may be early by
     * 10%, and then counts for its due time. An earlier call returns the latest result.
     */
    public OnceRequest every(Duration interval) {
        return new OnceRequest(this, next -> next.everyMs = millis(interval));
    }

    /**
     * Sets how long a one-time key and its result are retained. After that, the key can run again.
     * {@code ChronoUnit.FOREVER.getDuration()} retains both forever. For a recurring job, this
     * limits only the result.
     *
     * <p>By default, the record never expires. Its result is retained for 24 hours, and after that
     * while the store is at most half full.
     */
    public OnceRequest keep(Duration retention) {
        return new OnceRequest(this, next -> next.keepMs = millis(retention));
    }

    /**
     * Runs the job once for each time of {@code schedule}. A call belongs to the latest scheduled
     * time at its start. It fails with {@code LK-OTHER-SCHEDULE} if the key's schedule has other
     * times, and with {@code LK-SUPERSEDED} if a later scheduled time has already started.
     *
     * <p>A call is late if it starts more than 5 minutes, plus the start delay, after its time. It
     * then fails with {@code LK-LATE-CALL} if the next time is nearer than its own, unless its own
     * time has an interrupted run. Any other late call logs a warning if it only replays.
     */
    public OnceRequest schedule(Schedule schedule) {
        return new OnceRequest(this, next -> next.schedule = Objects.requireNonNull(schedule));
    }

    /** Replaces the key's schedule if it differs from that of this request. */
    public OnceRequest changeSchedule() {
        return new OnceRequest(this, next -> next.check = OnceJob.ScheduleCheck.REPLACE);
    }

    /** Sets the moment that determines the scheduled time. The default is the start of the call. */
    public OnceRequest startedAt(Instant time) {
        return new OnceRequest(this, next -> next.startedAt = Objects.requireNonNull(time));
    }

    /** Corrects this host's clock by the result of {@link OnceKey#measureClockOffset}. */
    public OnceRequest clockOffset(Duration offset) {
        return new OnceRequest(this, next -> next.clockOffsetMs = offset.toMillis());
    }

    /**
     * Lets {@code planner} choose the run while the key's lock is held, so that no other run can
     * start between the decision and its effect. The lock's options remain those of this request.
     * If the planner chooses no run, the call behaves like a replay of the result null.
     */
    public OnceRequest plannedBy(Planner planner) {
        return new OnceRequest(this, next -> next.planner = Objects.requireNonNull(planner));
    }

    /**
     * Makes an extra run under the key's lock, whatever the key's state. The run appears in the
     * key's history and changes nothing else: its result is not stored.
     */
    public OnceRequest force() {
        return new OnceRequest(this, next -> next.isExtra = true);
    }

    /** Repeats an interrupted run instead of reporting it. Use this only for idempotent work. */
    public OnceRequest repeatInterrupted() {
        return new OnceRequest(this, next -> next.repeats = true);
    }

    /**
     * Limits the time for acquiring the key's lock and recording the start. It does not limit the
     * work. Each request after the grant may take 1 s, however late the grant was. See
     * {@link LockRequest#acquire(Duration)}.
     */
    public OnceRequest timeout(Duration timeout) {
        return new OnceRequest(this, next -> next.timeout = Waits.nanos(timeout));
    }

    /** See {@link LockRequest#purpose}. */
    public OnceRequest purpose(String text) {
        return new OnceRequest(this, next -> next.lock = next.lock.purpose(text));
    }

    /** See {@link LockRequest#maxHold}. Work that passes the limit leaves the key interrupted. */
    public OnceRequest maxHold(Duration limit) {
        return new OnceRequest(this, next -> next.lock = next.lock.maxHold(limit));
    }

    /** See {@link LockRequest#onWait}. */
    public OnceRequest onWait(Consumer<QueuePosition> listener) {
        return new OnceRequest(this, next -> next.lock = next.lock.onWait(listener));
    }

    /**
     * Returns the stored result, or runs {@code work} as in {@link HeldLock#call} and stores its
     * result as JSON of at most 32 KiB. If the work throws, the run is recorded as failed, and the
     * key is interrupted. Work that returns with its thread's interrupt flag set may have stopped
     * early, so it also leaves the key interrupted. So does work that has seen a revocation.
     *
     * <p>If {@code type} does not determine the result's classes, as with {@code Object}, the first
     * caller also receives the decoded result.
     *
     * @throws OnceInterruptedException if the outcome of an earlier run is unknown, or the work
     *     returned after it was told to stop
     * @throws JobPausedException if the work would run, but an operator has paused the job
     * @throws WorkInterruptedException if the lock was lost during the work
     * @throws UnknownOutcomeException if the work completed, but its result may not be stored
     * @throws NoResultException if the job completed, but its result cannot be stored or read
     * @throws ConfigException if the result is a future, a stream or a publisher, or if JSON does
     *     not preserve a field of its type
     */
    public <T, E extends Exception> T run(Class<T> type, OnceWork<T, E> work)
            throws E, InterruptedException {
        Objects.requireNonNull(work, "work");
        return finish(start(type), work, null);
    }

    /** Like {@link #run(Class, OnceWork)}, for a generic result type. */
    public <T, E extends Exception> T run(TypeReference<T> type, OnceWork<T, E> work)
            throws E, InterruptedException {
        Objects.requireNonNull(work, "work");
        return finish(start(type.getType()), work, null);
    }

    /** Like {@link #run(Class, OnceWork)}, but resolves an interrupted run. */
    public <T, E extends Exception> T run(Class<T> type, OnceWork<T, E> work,
            Resolver<T, E> resolver) throws E, InterruptedException {
        Objects.requireNonNull(resolver, "resolver");
        Objects.requireNonNull(work, "work");
        return finish(start(type), work, resolver);
    }

    /** Like {@link #run(Class, OnceWork, Resolver)}, for a generic result type. */
    public <T, E extends Exception> T run(TypeReference<T> type, OnceWork<T, E> work,
            Resolver<T, E> resolver) throws E, InterruptedException {
        Objects.requireNonNull(resolver, "resolver");
        Objects.requireNonNull(work, "work");
        return finish(start(type.getType()), work, resolver);
    }

    /**
     * Like {@link #run(Class, OnceWork)}, for a job without a result. It ignores any stored result.
     *
     * @return whether this call ran the work
     */
    public <E extends Exception> boolean run(OnceRunnable<E> work) throws E, InterruptedException {
        Objects.requireNonNull(work, "work");
        return finish(start(Void.class), work);
    }

    /**
     * Like {@link #run(OnceRunnable)} for a scheduled job, but never waits for another run. It
     * waits, up to {@link #timeout}, only for the servers and for a holder that is not in a run.
     *
     * @return true if this call ran the work, and false if its scheduled time has begun elsewhere
     * @throws LockBusyException if the time has not begun, because an earlier run is in progress or
     *     the key's lock stayed held
     * @throws JobPausedException if the time has not begun, and an operator has paused the job
     */
    public <E extends Exception> boolean runOrSkip(OnceRunnable<E> work)
            throws E, InterruptedException {
        Objects.requireNonNull(work, "work");
        if (options.schedule == null || options.isExtra) {
            throw new ConfigException("runOrSkip() requires a schedule, and excludes force()");
        }
        Instant now =
            Objects.requireNonNullElse(options.startedAt, Instant.ofEpochMilli(wallMillis()));
        OnceRequest once = startedAt(now).timeout(Duration.ZERO);
        OnceJob job = once.job();
        Begun<Void> begun = new SkippingStart(options.lock, job.times().atMs(),
            options.timeout, () -> once.start(Void.class)).await();
        if (begun instanceof Begun.Done) {
            job.refusal().ifPresent(refusal -> {
                throw refusal;
            });
            job.warn(options.lock.name(), true);
        }
        return finish(begun, work);
    }

    /** Returns the crontab schedule that is stored with the key, if any. */
    public Optional<Schedule> storedSchedule() throws InterruptedException {
        try {
            return Optional.ofNullable(options.lock.record(Waits.FOREVER))
                .filter(record -> !record.expression().isEmpty())
                .map(record -> Schedule.parse(record.expression(), ZoneId.of(record.zone())));
        } catch (IllegalArgumentException otherSyntax) {
            return Optional.empty();
        }
    }

    /**
     * Stores the schedule if the key has no record, and runs nothing. The job then becomes overdue
     * if its next time does not start.
     */
    public void register() throws InterruptedException {
        if (options.schedule == null) {
            throw new ConfigException("register() requires a schedule");
        }
        OnceRequest registration = new OnceRequest(this, next -> next.isRegistration = true);
        plannedBy(record -> Optional.of(registration).filter(it -> record.isEmpty()))
            .acquire(Void.class).close();
    }

    /** Returns the queries on this key. A positive {@link #timeout} limits each of them. */
    public OnceKey key() {
        return new OnceKey(options.lock, clock, timeLeft(System.nanoTime()));
    }

    /**
     * Acquires the key's lock and returns the key's state. Close the returned value. If this method
     * throws, no work is due. It throws the errors of {@link LockRequest#acquire(Duration)}.
     *
     * @throws JobPausedException if the work would run, but an operator has paused the job
     * @throws RefusedException for example with {@code LK-OTHER-INPUT}
     * @throws NoResultException if the job completed, but its result has expired or is no {@code T}
     */
    public <T> Begun<T> begin(Class<T> type) throws InterruptedException {
        return claim(start(type));
    }

    /** Like {@link #begin(Class)}, for a generic result type. */
    public <T> Begun<T> begin(TypeReference<T> type) throws InterruptedException {
        return claim(start(type.getType()));
    }

    /** Hands a new attempt to the application, unless its lock is already lost. */
    private static <T> Begun<T> claim(Begun<T> begun) {
        if (begun instanceof Begun.Now<T> now) {
            now.attempt().check();
        }
        return begun;
    }

    private <T> Begun<T> start(Type type) throws InterruptedException {
        Objects.requireNonNull(type, "type");
        json.checkResultType(options.lock.name(), type);
        checks.run();
        return acquire(type);
    }

    private <T> Begun<T> acquire(Type type) throws InterruptedException {
        OnceJob job = job();
        long start = System.nanoTime();
        // The attempts that this call may have started but never returned to the caller.
        Set<Long> own = new HashSet<>();
        JobStart first = options.planner == null ? job.start(clock, again()) : new JobStart(null);
        boolean wasDeleted = false;
        while (true) {
            Response response = options.lock.await(options.timeout == 0 ? 0 : timeLeft(start),
                !own.isEmpty(), first);
            if (!(response instanceof Hold hold)) {
                Response.Once done = first.replay(response, options.input, stepTime(start));
                if (done == null) {
                    continue;
                }
                return new Begun.Done<>(json.<T>decode(options.lock.name(), done.result(), type));
            }
            hold.isOnce = true;
            boolean keepsLock = false;
            try {
                first.lostAttempt(hold, stepTime(start)).ifPresent(own::add);
                Begun<T> begun = options.planner == null ? under(hold, job, type, own, start)
                    : planned(hold, type, own, start);
                refuseIfClosing(hold, begun);
                hold.isUnclaimed = false;
                keepsLock = !(begun instanceof Begun.Done);
                return begun;
            } catch (LockLostException lost) {
                if (!lost.reason().isSessionTimeout()) {
                    throw lost;
                }
                own.add(hold.token);
            } catch (RefusedException refused) {
                if (wasDeleted || !refused.code().equals("LK-NOT-FOUND")) {
                    throw refused;
                }
                // The record was deleted between the response and its read, so the key is new.
                wasDeleted = true;
            } finally {
                if (!keepsLock) {
                    hold.session.release(hold, null);
                }
            }
        }
    }

    /** A closing client starts no new work, which might not finish in time. */
    private static void refuseIfClosing(Hold hold, Begun<?> begun) {
        if (hold.session.isClosing() && !(begun instanceof Begun.Done)) {
            ClientClosedException closed = new ClientClosedException();
            if (begun instanceof Begun.Now<?> now) {
                now.attempt().recordFailure(closed, false);
            }
            throw closed;
        }
    }

    private <T> Begun<T> planned(Hold hold, Type type, Set<Long> own, long start)
            throws InterruptedException {
        OnceRequest run = options.planner.plan(key().record()).orElse(null);
        return run == null ? new Begun.Done<>(null) : run.under(hold, run.job(), type, own, start);
    }

    private <T> Begun<T> under(Hold hold, OnceJob job, Type type, Set<Long> own,
            long start) throws InterruptedException {
        refuseLateCall(job);

        Response.Begun begun = hold.begun;
        if (begun == null) {
            begun = job.begin(hold, again(), stepTime(start));
        } else if (!hold.session.isGranted(hold)) {
            throw new LockLostException(hold.session.loss(hold));
        }
        if (begun.state() == Response.Begun.INTERRUPTED && !begun.attempts().isEmpty()
                && own.containsAll(begun.attempts())) {
            // All unresolved attempts came from this call, and did no work.
            begun = job.begin(hold, OnceJob.Again.SETTLED, stepTime(start));
        }
        if (begun.state() != Response.Begun.INTERRUPTED) {
            job.warn(hold.name, begun.state() == Response.Begun.DONE);
        }
        List<Long> attempts = begun.attempts().stream().filter(it -> !own.contains(it)).toList();
        Function<T, Json.Encoded> encoder = result -> {
            checks.run();
            return json.encode(hold.name, result, type);
        };
        return switch (begun.state()) {
            case Response.Begun.DONE ->
                new Begun.Done<>(json.<T>decode(hold.name, OnceJob.read(hold).result(), type));
            case Response.Begun.NOW -> new Begun.Now<>(new Attempt<>(hold, job, encoder,
                job.scheduledAt(hold, options.repeats && !attempts.isEmpty()), attempts));
            case Response.Begun.INTERRUPTED -> new Begun.Interrupted<>(new InterruptedRun<>(hold,
                job, encoder,
                new Interruption(hold.name, hold.token, attempts,
                    Instant.ofEpochMilli(begun.sinceMs()))));
            default -> throw Failure.of(begun).exception();
        };
    }

    private void refuseLateCall(OnceJob job) throws InterruptedException {
        Optional<RefusedException> refusal = job.refusal();
        if (refusal.isPresent() && key().record().filter(job::takesOver).isEmpty()) {
            throw refusal.get();
        }
    }

    private OnceJob.Again again() {
        return options.repeats ? OnceJob.Again.REPEAT : OnceJob.Again.ASK;
    }

    /** A timeout of zero skips the queue, but the call must still wait for the servers. */
    private long timeLeft(long start) {
        return options.timeout == 0 || options.timeout >= Waits.FOREVER ? Waits.FOREVER
            : Math.max(0, options.timeout - (System.nanoTime() - start));
    }

    /** A step after a late grant gets 1 s, so that a healthy cluster does not seem unavailable. */
    private long stepTime(long start) {
        return Math.max(timeLeft(start), Duration.ofSeconds(1).toNanos());
    }

    private OnceJob job() {
        ScheduledCall scheduled = null;
        long everyMs = options.everyMs;
        if (options.schedule != null) {
            if (everyMs > 0) {
                throw new ConfigException("a job cannot have both an interval and a schedule");
            }
            try {
                scheduled = new ScheduledCall(options.schedule, options.startedAt == null
                    ? wallMillis() : Math.max(0, options.startedAt.toEpochMilli()));
            } catch (IllegalArgumentException | ArithmeticException error) {
                throw new ConfigException("cannot evaluate the schedule: " + error.getMessage());
            }
            everyMs = scheduled.times().nextMs() - scheduled.times().atMs();
        } else if (options.check == OnceJob.ScheduleCheck.REPLACE) {
            throw new ConfigException("changeSchedule() requires a schedule");
        }
        return new OnceJob(options.input, everyMs, options.keepMs, options.isExtra,
            options.schedule, scheduled, options.check, clock.now(), options.clockOffsetMs,
            options.isRegistration);
    }

    private long wallMillis() {
        return clock.wallMillis() + options.clockOffsetMs;
    }

    private static <E extends Exception> boolean finish(Begun<Void> begun, OnceRunnable<E> work)
            throws E, InterruptedException {
        OnceRequest.<Void, E>finish(begun, lease -> {
            work.run(lease);
            return null;
        }, null);
        return begun instanceof Begun.Now;
    }

    private static <T, E extends Exception> T finish(Begun<T> begun, OnceWork<T, E> work,
            Resolver<T, E> resolver) throws E, InterruptedException {
        try (begun) {
            if (begun instanceof Begun.Done<T> done) {
                return done.result();
            }
            if (begun instanceof Begun.Now<T> now) {
                return now.attempt().complete(work);
            }
            InterruptedRun<T> run = ((Begun.Interrupted<T>) begun).run();
            if (resolver == null) {
                throw new OnceInterruptedException(run.interruption());
            }
            BooleanSupplier wasStopped = InterruptScope.watchForStop();
            Optional<T> found = InterruptScope.<Optional<T>, E>call(run.hold, false,
                lease -> resolver.resolve(run.interruption()));
            if (found.isEmpty()) {
                // A lookup that was cut short does not prove that the work is still to be done.
                if (Thread.interrupted() || wasStopped.getAsBoolean()) {
                    throw new InterruptedException();
                }
                return run.again().complete(work);
            }
            return run.recordDone(found.get()).returned(found.get());
        }
    }

    private static long millis(Duration duration) {
        if (duration.isNegative()) {
            throw new ConfigException("a retention or an interval cannot be negative: " + duration);
        }
        return Math.max(1, TimeUnit.MILLISECONDS.convert(duration));
    }
}
