import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.IOException;
import java.lang.reflect.Type;
import java.time.Duration;
import java.time.Instant;
import java.time.ZoneId;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Lock;
import lockkeeper.ClientState;
import lockkeeper.DistributedLock;
import lockkeeper.Lease;
import lockkeeper.LockLostException;
import lockkeeper.Lockkeeper;
import lockkeeper.OnceRequest;
import lockkeeper.OnceRunnable;
import lockkeeper.ResultCodec;
import lockkeeper.Schedule;

/**
 * Uses the Java API that this release added to d56ea9f. It must compile and pass unchanged with
 * every later version.
 *
 * <p>Usage: {@code LOCKKEEPER_URL=URL java Main}
 */
final class Main {
    private static final Duration TIMEOUT = Duration.ofSeconds(60);

    /** Stores each result as an array with one element. */
    private static final class ArrayCodec implements ResultCodec {
        private final ObjectMapper mapper = new ObjectMapper();

        @Override
        public byte[] encode(Object result, Type type) throws IOException {
            return mapper.writeValueAsBytes(new Object[] {result});
        }

        @Override
        public Object decode(byte[] json, Type type) throws IOException {
            return mapper.treeToValue(mapper.readTree(json).get(0), mapper.constructType(type));
        }
    }

    private Main() { }

    public static void main(String[] args) throws Exception {
        Lockkeeper.Builder builder = Lockkeeper.builder().url(System.getenv("LOCKKEEPER_URL"))
                .ttl(TIMEOUT).connectTimeout(TIMEOUT);
        CompletableFuture<Void> closed = new CompletableFuture<>();
        try (Lockkeeper client = builder.connectLazy();
                Lockkeeper rival = builder.resultCodec(new ArrayCodec()).connect()) {
            check(client.state() == ClientState.IDLE);
            client.onStateChange(state -> {
                if (isFinal(state)) {
                    closed.complete(null);
                }
            });
            client.ping(TIMEOUT);
            check(client.state() == ClientState.CONNECTED);
            locks(client, rival);
            holdLimit(client);
            jobs(client, rival);
        }
        closed.get(TIMEOUT.toSeconds(), TimeUnit.SECONDS);
        System.out.println("released program: ok");
    }

    /** A new constant would break this exhaustive switch. */
    private static boolean isFinal(ClientState state) {
        return switch (state) {
            case IDLE, CONNECTED, SUSPENDED, LOST -> false;
            case CLOSED -> true;
        };
    }

    private static void locks(Lockkeeper client, Lockkeeper rival) throws Exception {
        DistributedLock lock = client.lock("lock").asLock();
        Lock other = rival.lock("lock").asLock();
        lock.lock();
        long token = lock.lease().token();
        check(lock.call(TIMEOUT, Lease::token) == token);
        check(lock.isLockedByCurrentThread() && !other.tryLock());
        lock.unlock();
        check(!lock.isLockedByCurrentThread());
        check(other.tryLock(TIMEOUT.toSeconds(), TimeUnit.SECONDS));
        other.unlock();
    }

    private static void holdLimit(Lockkeeper client) throws Exception {
        try {
            client.lock("slow").maxHold(Duration.ofMillis(50)).asLock().call(TIMEOUT, lease -> {
                Thread.sleep(TIMEOUT.toMillis());
                return null;
            });
            throw new AssertionError("expected the loss of the lock");
        } catch (LockLostException error) {
            check(error.code().equals("LK-MAX-HOLD"));
        }
    }

    private static void jobs(Lockkeeper client, Lockkeeper rival) throws Exception {
        OnceRunnable<RuntimeException> work = Lease::check;
        OnceRequest mail = client.once("mail").maxHold(TIMEOUT);
        check(mail.run(work) && !mail.run(work) && mail.storedSchedule().isEmpty());

        Schedule daily = Schedule.parse("0 3 * * *", ZoneId.of("UTC"));
        Instant now = Instant.now();
        OnceRequest nightly = client.once("nightly").startedAt(now)
                .schedule(daily.withStartDelay(Duration.ofHours(1)));
        check(nightly.runOrSkip(work) && !nightly.runOrSkip(work));
        check(nightly.storedSchedule().orElseThrow().expression().equals("0 3 * * *"));

        check(client.once("time").run(Instant.class, lease -> now).equals(now));
        check(client.once("time").run(Instant.class, lease -> Instant.EPOCH).equals(now));
        check(rival.once("codec").run(Integer.class, lease -> 7) == 7);
        check(rival.once("codec").run(Integer.class, lease -> 8) == 7);
        check(client.once("codec").run(int[].class, lease -> new int[1])[0] == 7);
    }

    private static void check(boolean condition) {
        if (!condition) {
            throw new AssertionError();
        }
    }
}
