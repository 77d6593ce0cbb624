package lockkeeper;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.IOException;
import java.net.URLEncoder;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.time.Instant;
import java.time.format.DateTimeParseException;
import java.util.Optional;

/**
 * The queries that a scheduler needs to plan the runs of a key. They require the {@code read}
 * permission, and throw {@link UnavailableException} if no server responds in time.
 */
public final class OnceKey {
    private final LockRequest lock;
    private final BootClock clock;
    private final long timeout;

    OnceKey(LockRequest lock, BootClock clock, long timeout) {
        this.lock = lock;
        this.clock = clock;
        this.timeout = timeout;
    }

    /** Returns the key's record, if it has one. */
    public Optional<OnceRecord> record() throws InterruptedException {
        return Optional.ofNullable(lock.record(timeout)).map(Response.Once::view);
    }

    /**
     * Checks that no pause prevents a new run for {@code time}, without the key's lock. A call that
     * acquires the lock needs no such check.
     *
     * @throws JobPausedException if that run has not begun, and its time or the present is inside
     *     a pause
     */
    public void checkPause(Instant time) throws InterruptedException {
        Response.Once record = lock.record(timeout);
        if (record != null) {
            Pause.check(lock.name(), record, time.toEpochMilli());
        }
    }

    /**
     * Returns when the attempt of {@code record} ended. Unless it completed, the time comes from
     * the server's lock history, and is absent if that history is off or incomplete.
     */
    public Optional<Instant> endOf(OnceRecord record) throws InterruptedException {
        if (record.state() == OnceRecord.State.COMPLETED) {
            return Optional.of(record.begunAt().plus(record.duration()));
        }
        Response response = lock.query(Requests.httpGet("/api/v1/history?at=" + record.begunAt()
            + "&name=" + URLEncoder.encode(lock.name(), StandardCharsets.UTF_8)), timeout);
        if (response instanceof Response.Refused) {
            return Optional.empty();
        }
        try {
            byte[] body = expect(Response.Http.class, response).body();
            for (JsonNode hold : new ObjectMapper().readTree(body).path("entries")) {
                if (hold.path("token").asLong() == record.token() && hold.hasNonNull("until")) {
                    return Optional.of(Instant.parse(hold.get("until").asText()));
                }
            }
            return Optional.empty();
        } catch (IOException | DateTimeParseException error) {
            throw new ProtocolException("cannot read the lock history: " + error.getMessage());
        }
    }

    /** Returns whether {@code record} comes from a restored backup, and may thus be outdated. */
    public boolean isRestored(OnceRecord record) throws InterruptedException {
        Response list = lock.query(Requests.listOnces(lock.name()), timeout);
        return record.begunAt().toEpochMilli() <= expect(Response.Onces.class, list).restoredMs();
    }

    /**
     * Measures how far the leader's clock is ahead of this host's, including the time that a
     * request takes to reach the leader. Holds the key's lock briefly.
     *
     * @throws LockBusyException if the lock is held
     */
    public Duration measureClockOffset() throws InterruptedException {
        long sentMs = clock.wallMillis();
        try (HeldLock held = lock.acquire(Duration.ZERO)) {
            Response.Lock state =
                expect(Response.Lock.class, lock.query(Requests.getLock(lock.name()), timeout));
            if (state.token() != held.token()) {
                throw new LockLostException(held.hold.session.notHeld(held.hold));
            }
            return Duration.ofMillis(state.sinceMs() - sentMs);
        }
    }

    private static <T> T expect(Class<T> type, Response response) {
        if (!type.isInstance(response)) {
            throw Failure.of(response).exception();
        }
        return type.cast(response);
    }
}
