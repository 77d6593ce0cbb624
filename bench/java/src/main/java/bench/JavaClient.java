package bench;

import java.time.Duration;
import lockkeeper.LockRequest;
import lockkeeper.Lockkeeper;

/** The operations of Lockkeeper's Java client. */
final class JavaClient implements Client {
    /** A backend requires a retention. */
    private static final Duration KEEP = Duration.ofHours(1);

    private final String url;
    private final Lockkeeper client;

    JavaClient(String url) throws InterruptedException {
        this.url = url;
        client = Lockkeeper.connect(url);
    }

    @Override
    public Operation prepare(Request request, int worker) {
        LockRequest lock = client.lock(request.prefix());
        return switch (request.feature()) {
            case "connects" -> () -> {
                try (Lockkeeper fresh = Lockkeeper.connect(url)) {
                    holding(fresh.lock(request.name(worker))).run();
                }
            };
            case "locks" -> holding(client.lock(request.name(worker)));
            case "handovers" -> holding(lock);
            case "readers" -> holding(lock.shared());
            case "semaphores" -> holding(lock.permits(1, Request.PERMITS));
            case "jobs" -> () -> once(request.newKey(), request);
            case "replays" -> () -> once(request.prefix(), request);
            default -> throw new UnsupportedOperationException(request.feature());
        };
    }

    private static Operation holding(LockRequest lock) {
        return () -> lock.acquire().close();
    }

    private void once(String key, Request request) throws InterruptedException {
        request.expect(client.once(key).keep(KEEP)
            .run(String.class, lease -> "x".repeat(request.size())).length());
    }
}
