package bench;

import java.nio.charset.StandardCharsets;
import java.util.concurrent.Semaphore;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessLock;
import org.apache.curator.framework.recipes.locks.InterProcessMultiLock;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.framework.recipes.locks.InterProcessReadWriteLock;
import org.apache.curator.framework.recipes.locks.InterProcessSemaphoreV2;
import org.apache.curator.retry.RetryOneTime;
import org.apache.zookeeper.CreateMode;

/** The operations of Curator's recipes. */
final class CuratorClient implements Client {
    private static final byte[] RUNNING = "running".getBytes(StandardCharsets.UTF_8);
    private static final byte[] DONE = "done".getBytes(StandardCharsets.UTF_8);

    private final String url;
    private final CuratorFramework client;

    CuratorClient(String url) {
        this.url = url;
        client = CuratorFrameworkFactory.newClient(url.split("://")[1], new RetryOneTime(100));
        client.start();
    }

    @Override
    public Operation prepare(Request request, int worker) throws Exception {
        String path = "/" + request.prefix();
        if (worker == 0) {
            store(path, request.feature().equals("replays") ? request.size() : 0);
        }
        return switch (request.feature()) {
            case "connects" -> () -> {
                try (CuratorFramework fresh = new CuratorClient(url).client) {
                    holding(new InterProcessMutex(fresh, "/" + request.name(worker))).run();
                }
            };
            case "locks" -> holding(new InterProcessMutex(client, "/" + request.name(worker)));
            case "handovers" -> holding(new InterProcessMutex(client, path));
            case "readers" -> holding(new InterProcessReadWriteLock(client, path).readLock());
            case "semaphores" -> {
                var semaphore = new InterProcessSemaphoreV2(client, path, Request.PERMITS);
                yield () -> semaphore.acquire().close();
            }
            case "sets" -> holding(new InterProcessMultiLock(client,
                request.names().stream().map(name -> "/" + name).toList()));
            case "jobs" -> () -> client.setData().withVersion(0)
                .forPath(client.create().forPath("/" + request.newKey(), RUNNING), DONE);
            case "replays" -> () -> request.expect(
                new String(client.getData().forPath(path), StandardCharsets.UTF_8).length());
            case "listings" -> () -> request.expect(client.getChildren().forPath(path).size());
            default -> throw new UnsupportedOperationException(request.feature());
        };
    }

    @Override
    public void fill(Request request) throws Exception {
        store("/" + request.prefix(), 0);
        var created = new Semaphore(0);
        for (String name : request.names()) {
            client.create().withMode(CreateMode.EPHEMERAL)
                .inBackground((unused, event) -> created.release()).forPath("/" + name);
        }
        created.acquire(request.size());
    }

    private void store(String path, int size) throws Exception {
        client.create().orSetData().creatingParentsIfNeeded()
            .forPath(path, "x".repeat(size).getBytes(StandardCharsets.UTF_8));
    }

    private static Operation holding(InterProcessLock lock) {
        return () -> {
            lock.acquire();
            lock.release();
        };
    }
}
