import com.fasterxml.jackson.core.type.TypeReference;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.IOException;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.time.ZoneId;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import lockkeeper.Attempt;
import lockkeeper.AttemptLease;
import lockkeeper.Begun;
import lockkeeper.ClientClosedException;
import lockkeeper.ConfigException;
import lockkeeper.HeldLock;
import lockkeeper.Holder;
import lockkeeper.InterruptedRun;
import lockkeeper.Interruption;
import lockkeeper.Lease;
import lockkeeper.LeaseState;
import lockkeeper.LockBusyException;
import lockkeeper.LockLostException;
import lockkeeper.LockRequest;
import lockkeeper.LockTimeoutException;
import lockkeeper.LockedCallable;
import lockkeeper.LockedRunnable;
import lockkeeper.Lockkeeper;
import lockkeeper.LockkeeperException;
import lockkeeper.LossReason;
import lockkeeper.NoResultException;
import lockkeeper.OnceInterruptedException;
import lockkeeper.OnceRequest;
import lockkeeper.OnceWork;
import lockkeeper.Owner;
import lockkeeper.ProtocolException;
import lockkeeper.QueuePosition;
import lockkeeper.RefusedException;
import lockkeeper.Resolver;
import lockkeeper.Schedule;
import lockkeeper.UnavailableException;
import lockkeeper.UnknownOutcomeException;
import lockkeeper.WorkInterruptedException;

/**
 * Uses this release's Java API. It must compile and pass unchanged with every later version.
 *
 * <p>Usage: {@code LOCKKEEPER_URL=URL java Main LOCKKEEPER_BINARY}
 */
final class Main {
    private static final Duration TIMEOUT = Duration.ofSeconds(60);
    private static final Duration HOUR = Duration.ofHours(1);

    record Receipt(long cents) { }

    private Main() { }

    public static void main(String[] args) throws Exception {
        Lockkeeper.Builder builder = Lockkeeper.builder().url(System.getenv("LOCKKEEPER_URL"))
                .ttl(TIMEOUT).connectTimeout(TIMEOUT).purpose("billing").label("site", "a")
                .objectMapper(new ObjectMapper());
        try (Lockkeeper rival = builder.connect()) {
            Lockkeeper client = builder.connect();
            locks(client, rival);
            modes(client);
            loss(client, args[0]);
            completedJobs(client);
            interruptedJobs(client);
            schedules(client);

            // Closing the client releases the caller's own locks.
            HeldLock own = client.lock("closed").acquire();
            client.close();
            check(!own.isHeld());
            rival.lock("closed").tryAcquire().orElseThrow().close();
            raises(ClientClosedException.class, () -> client.lock("closed").acquire());
        }
        raises(ConfigException.class, () -> Lockkeeper.connect("invalid://"));
        System.out.println("released program: ok");
    }

    private static void locks(Lockkeeper client, Lockkeeper rival) throws Exception {
        LockRequest request = client.lock("lock").purpose("deploy");
        CompletableFuture<HeldLock> next;
        try (HeldLock lock = request.acquire(TIMEOUT)) {
            lock.confirm();
            lock.run(Lease::check);
            check(lock.name().equals(request.name()) && lock.state() == LeaseState.HELD);
            check(!lock.isRevoked() && lock.lossReason().isEmpty() && !lock.remaining().isZero());
            try (HeldLock inner = lock.reenter()) {
                check(inner.call(Lease::token) == lock.token());
            }
            LockRequest competing = rival.lock("lock");
            var busy = raises(LockBusyException.class, () -> competing.acquire(Duration.ZERO));
            check(busy.code().equals("LK-BUSY") && busy.isRetryable() && !busy.isOutcomeUnknown());
            Holder holder = busy.holder().orElseThrow();
            check(holder.token() == lock.token() && holder.sessionId() == lock.sessionId());
            Owner owner = holder.owner();
            check(holder.purpose().equals("deploy") && owner.purpose().equals("billing"));
            check(owner.pid() == ProcessHandle.current().pid());

            var queued = new CompletableFuture<QueuePosition>();
            next = competing.onWait(queued::complete).acquireAsync(TIMEOUT);
            check(queued.get().position() == 1 && queued.get().lock().equals("lock"));
            check(competing.acquireAsync().cancel(true));
        }
        next.get().releaseAsync().get();
        check(next.get().lost().get() == LossReason.RELEASED);
    }

    private static void modes(Lockkeeper client) throws InterruptedException {
        LockRequest shared = client.lock("config").shared();
        for (HeldLock reader : List.of(shared.acquire(), shared.acquire())) {
            check(client.lock("config").tryAcquire().isEmpty());
            reader.release();
        }
        LockRequest permits = client.lock("permits").permits(2, 3);
        try (HeldLock held = permits.acquire()) {
            check(held.isHeld() && permits.tryAcquire().isEmpty());
        }
    }

    private static void loss(Lockkeeper client, String binary) throws Exception {
        LockedRunnable<IOException> lose = lease -> {
            String token = Long.toString(lease.token());
            new ProcessBuilder(binary, "unlock", lease.name(), "-y", "--now", "--if-token", token)
                    .start();
            Thread.sleep(TIMEOUT.toMillis());
        };
        try (HeldLock lock = client.lock("lost").acquire()) {
            var changed = new CompletableFuture<LeaseState>();
            lock.onStateChange(state -> {
                if (state == LeaseState.LOST) {
                    changed.complete(state);
                }
            });
            var error = raises(WorkInterruptedException.class, () -> {
                lock.run(lose);
                return null;
            });
            check(error.reason() == LossReason.FORCED && !error.isRetryable());
            check(!error.isWorkDone() && error.result().isEmpty());
            CompletableFuture.allOf(changed, lock.revoked()).get();
            raises(LockLostException.class, () -> lock.call(Lease::token));
        }
        List<Long> terms = new ArrayList<>();
        client.lock("leader").keepRunning(lease -> {
            terms.add(lease.token());
            if (terms.size() == 1) {
                lose.run(lease);
            }
        });
        check(terms.size() == 2);
    }

    private static void completedJobs(Lockkeeper client) throws IOException, InterruptedException {
        OnceRequest job = client.once("job").input(List.of(1)).keep(HOUR).timeout(TIMEOUT)
                .purpose("pay").onWait(QueuePosition::holder);
        OnceWork<Receipt, IOException> charge = lease -> new Receipt(5);
        check(job.run(Receipt.class, charge).equals(job.run(Receipt.class, Main::decline)));
        check(job.force().run(Integer.class, lease -> 6) == 6);
        try (Begun<Receipt> begun = job.begin(Receipt.class)) {
            check(begun instanceof Begun.Done<Receipt> done && done.result().cents() == 5);
        }
        var other = raises(RefusedException.class, () -> job.input(2).begin(Receipt.class));
        check(other.code().equals("LK-OTHER-INPUT"));
        raises(NoResultException.class,
                () -> client.once("large").run(String.class, lease -> "x".repeat(40_000)));

        var type = new TypeReference<List<Long>>() { };
        OnceRequest hourly = client.once("hourly").every(HOUR);
        try (Attempt<List<Long>> attempt = ((Begun.Now<List<Long>>) hourly.begin(type)).attempt()) {
            LockedCallable<List<Long>, IOException> work = lease -> List.of(7L);
            attempt.done(attempt.call(work));
        }
        check(hourly.run(type, Main::decline).equals(List.of(7L)));
    }

    private static void interruptedJobs(Lockkeeper client) throws Exception {
        OnceRequest job = client.once("interrupted");
        try (var begun = (Begun.Now<Long>) job.begin(Long.class)) {
            begun.attempt().undone();
        }
        raises(IOException.class, () -> job.run(Long.class, Main::decline));
        var error = raises(OnceInterruptedException.class, () -> job.run(Long.class, Lease::token));
        try (InterruptedRun<Long> run = ((Begun.Interrupted<Long>) job.begin(Long.class)).run();
                Attempt<Long> retry = run.again()) {
            check(run.attempts().equals(error.attempts()) && run.since().equals(error.since()));
            check(retry.earlierAttempts().isEmpty());
            retry.failed();
        }
        raises(IOException.class, () -> job.repeatInterrupted().run(Long.class, Main::decline));
        Resolver<Long, IOException> resolver = (Interruption run) -> {
            check(run.key().equals("interrupted") && run.token() > run.attempts().get(0));
            return Optional.of(9L);
        };
        check(job.run(Long.class, Main::decline, resolver) == 9);
        check(job.run(Long.class, Main::decline) == 9);
    }

    private static void schedules(Lockkeeper client) throws IOException, InterruptedException {
        ZoneId zone = ZoneId.of("UTC");
        Schedule daily = Schedule.parse("0 3 * * *", zone);
        check(daily.expression().equals("0 3 * * *") && daily.zone().equals(zone));
        Instant now = Instant.now();
        OnceRequest job = client.once("daily").schedule(daily).startedAt(now);
        String time = job.changeSchedule()
                .run(String.class, lease -> lease.scheduledAt().orElseThrow().toString());
        check(Instant.parse(time).equals(daily.timeOf(now)));
        check(job.run(String.class, Main::decline).equals(time));
    }

    /** Compiled but not run: these calls need credentials, an outage or a timeout. */
    static boolean compileOnly(Path path, InterruptedRun<Long> run) throws InterruptedException {
        try (Lockkeeper client = Lockkeeper.connect()) {
            Lockkeeper.builder().accessToken("").accessTokenFile(path).tls(path);
            run.done(1L);
            run.undone();
            // A new enum constant would break a switch that has no default.
            return switch (client.lock("lock").acquire().state()) {
                case HELD, SUSPENDED -> true;
                case LOST -> switch (run.lost().join()) {
                    case EXPIRED, SESSION_ENDED, REVOKED, FORCED, REBOOTED, RELEASED -> false;
                };
            };
        } catch (LockTimeoutException error) {
            return error.position() > 0 && error.holder().isPresent();
        } catch (UnavailableException | UnknownOutcomeException | ProtocolException error) {
            LockkeeperException base = error;
            return base.isRetryable();
        }
    }

    private static <T> T decline(AttemptLease lease) throws IOException {
        throw new IOException(lease.name() + " was declined");
    }

    private static void check(boolean condition) {
        if (!condition) {
            throw new AssertionError();
        }
    }

    private static <E extends Exception> E raises(Class<E> expected, Callable<?> call) {
        try {
            throw new AssertionError("expected " + expected + ", but got " + call.call());
        } catch (Exception error) {
            if (!expected.isInstance(error)) {
                throw new AssertionError("expected " + expected, error);
            }
            return expected.cast(error);
        }
    }
}
