package lockkeeper;

import java.time.Instant;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;

/**
 * The parameters of one run-once call, and the BeginOnce exchange.
 *
 * @param schedule the schedule, or null
 * @param scheduled the call's start and scheduled time, or null without a schedule
 * @param requestedAt when the call started, on the client's {@link BootClock}
 * @param clockOffsetMs the correction of the wall clock
 * @param isRegistration whether the call only stores the schedule
 */
record OnceJob(byte[] input, long everyMs, long keepMs, boolean isExtra, Schedule schedule,
        ScheduledCall scheduled, ScheduleCheck check, long requestedAt, long clockOffsetMs,
        boolean isRegistration) {
    private static final int STALE_RETRIES_MAX = 8;

    /** The ordinals are the values in {@code native.proto}. */
    enum Again { ASK, REPEAT, SETTLED }

    /** The ordinals are the values in {@code native.proto}. */
    enum ScheduleCheck { SAME, EQUIVALENT, REPLACE }

    /**
     * Records the start of a run, or reads the key's state. If the call fails, an attempt that it
     * may have started is rolled back, because no work ran under it.
     */
    Response.Begun begin(Hold hold, Again again, long timeout) throws InterruptedException {
        try {
            return exchange(hold, again, timeout);
        } catch (InterruptedException | RuntimeException error) {
            rollBack(hold);
            throw error;
        }
    }

    /** Returns the call's scheduled time and its neighbours, or null without a schedule. */
    Schedule.Times times() {
        return scheduled == null ? null : scheduled.times();
    }

    /** Logs a warning if the call should come from a scheduler, but does not fit its schedule. */
    void warn(String name, boolean isReplay) {
        regularCall().ifPresent(call -> call.warn(name, isReplay));
    }

    /** Returns the error for a call that probably means another time. A takeover ignores it. */
    Optional<RefusedException> refusal() {
        return regularCall().flatMap(ScheduledCall::refusal);
    }

    /** Returns whether the key's latest run is for this call's time, and has not completed. */
    boolean takesOver(OnceRecord record) {
        return record.state() != OnceRecord.State.COMPLETED
            && record.state() != OnceRecord.State.REGISTERED
            && record.time().toEpochMilli() == times().atMs();
    }

    /** Returns the call, unless its start says nothing about the scheduler. */
    private Optional<ScheduledCall> regularCall() {
        boolean isManual = isExtra || isRegistration || check == ScheduleCheck.REPLACE;
        return isManual ? Optional.empty() : Optional.ofNullable(scheduled);
    }

    /** Returns the start that the acquire request carries, which only a one-time job has. */
    JobStart start(BootClock clock, Again again) {
        long nowMs = clock.wallMillis();
        return new JobStart(everyMs > 0 || isExtra ? null
            : Requests.beginMessage(0, this, askedMs(clock, nowMs), nowMs, again, check));
    }

    /** Returns a new attempt's scheduled time, or null. A retry keeps the interrupted run's. */
    Instant scheduledAt(Hold hold, boolean isRetry) throws InterruptedException {
        if (scheduled != null) {
            return Instant.ofEpochMilli(times().atMs());
        }
        if (!isRetry || isExtra) {
            return null;
        }
        try {
            Response.Once run = read(hold);
            return run.expression().isEmpty() ? null : Instant.ofEpochMilli(run.scheduledMs());
        } catch (InterruptedException | RuntimeException error) {
            rollBack(hold);
            throw error;
        }
    }

    /** Reads the record of the key whose lock is held. */
    static Response.Once read(Hold hold) throws InterruptedException {
        Response response = Queries.send(hold.session, Requests.getOnce(hold.name));
        if (response instanceof Response.Once once) {
            return once;
        }
        throw Failure.of(response).exception();
    }

    private Response.Begun exchange(Hold hold, Again again, long timeout)
            throws InterruptedException {
        long start = System.nanoTime();
        ScheduleCheck current = check;
        int staleRetries = 0;
        while (true) {
            long sent = System.nanoTime();
            long left = timeout >= Waits.FOREVER ? timeout : timeout - (sent - start);
            Response response = send(hold, again, current, left);
            if (response instanceof Response.Begun begun) {
                return begun;
            }
            if (Failure.isRefusal(response, Response.Refused.NOT_HELD)) {
                throw new LockLostException(hold.session.notHeld(hold));
            }
            // A request that was delayed has a stale timestamp, although the clocks agree.
            boolean isStale = Failure.isRefusal(response, Response.Refused.CLOCKS_DIFFER)
                && (System.nanoTime() - sent) / 1_000_000 > everyMs / 20;
            if (scheduled != null && Failure.isRefusal(response, Response.Refused.OTHER_SCHEDULE)) {
                requireEquivalentSchedule(hold, current, (Response.Refused) response);
                current = ScheduleCheck.EQUIVALENT;
            } else if (!isStale || ++staleRetries > STALE_RETRIES_MAX) {
                throw Failure.of(response).exception();
            }
        }
    }

    private Response send(Hold hold, Again again, ScheduleCheck current, long timeout)
            throws InterruptedException {
        BootClock clock = hold.session.settings.clock();
        long nowMs = clock.wallMillis() + clockOffsetMs;
        byte[] body =
            Requests.beginOnce(hold.number, this, askedMs(clock, nowMs), nowMs, again, current);
        CompletableFuture<Response> result = new CompletableFuture<>();
        Call call = new Call(Call.Kind.ONCE, body, result::complete);
        call.unusedAcquire = hold.number;
        hold.session.submit(call);
        Response response = Waits.get(result, timeout);
        return response != null ? response : hold.session.whyUnanswered(call);
    }

    /** Derives the request time from the current wall clock, which may have been adjusted. */
    private long askedMs(BootClock clock, long nowMs) {
        return Math.max(0, nowMs - (clock.now() - requestedAt) / 1_000_000);
    }

    /** Returns only if the key's schedule is written differently but has the same times. */
    private void requireEquivalentSchedule(Hold hold, ScheduleCheck current,
            Response.Refused refused) throws InterruptedException {
        Response.Once stored = read(hold);
        String why = refused.message();
        if (current == ScheduleCheck.REPLACE) {
            why = "the run of " + hold.name + " for " + Instant.ofEpochMilli(stored.askedMs())
                + " was interrupted; resolve it with the old schedule before you change it";
        } else if (!stored.expression().isEmpty()) {
            if (current == ScheduleCheck.SAME
                    && scheduled.isOtherSpellingOf(stored.expression(), stored.zone())) {
                return;
            }
            why = hold.name + " has the schedule \"" + stored.expression() + "\" (" + stored.zone()
                + "), but this call has \"" + schedule.expression() + "\" (" + schedule.zoneName()
                + "); ";
            why += stored.expression().equals(schedule.expression())
                    && stored.zone().equals(schedule.zoneName())
                ? "the hosts' time zone rules may differ, so give every JDK the same tzdata version"
                : "use the same schedule everywhere, or changeSchedule()";
        }
        throw new RefusedException(refused.withMessage(why));
    }

    private static void rollBack(Hold hold) {
        Call call = new Call(Call.Kind.ONCE, Requests.endOnceUndone(hold.number, false), null);
        call.unusedAcquire = hold.number;
        hold.session.submit(call);
    }
}
