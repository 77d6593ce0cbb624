package lockkeeper;

import java.io.IOException;
import java.time.Duration;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.locks.LockSupport;

/** Applications that need a JVM of their own. They wait for the test by reading a byte. */
final class Application {
    private static volatile Object[] ballast;
    private static volatile boolean hasStopped;

    private Application() { }

    /** The arguments are the scenario, the URL, the lock and the TTL. */
    public static void main(String[] args) throws Exception {
        Duration ttl = Duration.parse(args[3]);
        Lockkeeper client = Lockkeeper.builder().url(args[1]).ttl(ttl).connect();
        Runtime.getRuntime().addShutdownHook(new Thread(client::close));
        String name = args[2];
        switch (args[0]) {
            case "block" -> {
                try (HeldLock lock = client.lock(name).acquire()) {
                    workThroughShutdown(client, lock);
                }
            }
            case "once" -> client.once(name).run(int.class, it -> workThroughShutdown(client, it));
            case "exit" -> client.lock(name).acquire().run(lease -> System.exit(0));
            case "shared-exit" -> {
                HeldLock lock = client.lock(name).acquire();
                lock.run(lease -> {
                    new Task<>(lease::token).get();
                    new Task<>(() -> {
                        System.in.read();
                        return lock.releaseAsync();
                    });
                    System.exit(0);
                });
            }
            case "late-exit" ->
                System.exit(workThroughShutdown(client, client.lock(name).acquire()));
            case "loss" -> loseSession(client.lock(name).acquire());
            case "heap" -> exhaustHeap(client.lock(name));
            case "carriers" -> occupyCarriers(client, name);
            default -> throw new IllegalArgumentException(args[0]);
        }
    }

    private static int workThroughShutdown(Lockkeeper client, Lease lease) throws IOException {
        client.lock(lease.name()).acquireAsync()
            .whenComplete((lock, error) -> System.out.println("closing"));
        System.out.println("working");
        return System.in.read();
    }

    private static void loseSession(HeldLock lock) throws Exception {
        lock.onStateChange(state -> { });
        Session session = lock.hold.session;
        Runnable loss = () -> {
            System.out.println("loss starts");
            session.finish(Failure.lost(LossReason.EXPIRED));
            System.out.println("loss ends");
        };
        lock.confirm();
        lock.run(lease -> session.update(loss));
    }

    /** Keeps the heap full until the test has the lock and the work has been interrupted. */
    private static void exhaustHeap(LockRequest request) throws Exception {
        HeldLock lock = request.acquire();
        var lost = lock.lost();
        CountDownLatch started = new CountDownLatch(1);
        Background.thread("test", () -> {
            try {
                lock.run(lease -> {
                    while (!Thread.currentThread().isInterrupted()) {
                        LockSupport.parkNanos(10_000_000);
                        started.countDown();
                    }
                    hasStopped = true;
                    // An exiting thread would free memory.
                    while (true) {
                        Thread.interrupted();
                        LockSupport.park();
                    }
                });
            } catch (InterruptedException unexpected) {
                throw new AssertionError(unexpected);
            }
        }).start();
        started.await();
        System.out.println("working");
        System.in.read();
        for (int length = 4_096; System.in.available() == 0 || !hasStopped;) {
            try {
                Object[] link = new Object[length];
                link[0] = ballast;
                ballast = link;
            } catch (OutOfMemoryError full) {
                LockSupport.parkNanos(length == 1 ? 200_000_000 : 0);
                length = Math.max(1, length / 64);
            }
        }
        ballast = null;
        System.out.println("stopped: " + lost.get());
        request.acquire().confirm();
        System.out.println("recovered");
    }

    /** Blocks both carriers while many virtual threads are inside the client. */
    private static void occupyCarriers(Lockkeeper client, String name) throws Exception {
        HeldLock lock = client.lock(name).acquire();
        CountDownLatch rounds = new CountDownLatch(500);
        CountDownLatch freeCarriers = new CountDownLatch(2);
        for (int index = 0; index < 64; index++) {
            LockRequest request = client.lock(name + "/" + index);
            new Task<Void>(() -> {
                request.acquireAsync(Duration.ofMinutes(1)).get().close();
                while (rounds.getCount() > 0) {
                    for (int step = 0; step < 20; step++) {
                        lock.run(Lease::check);
                    }
                    rounds.countDown();
                }
                freeCarriers.countDown();
                Pinned.enter();
                return null;
            });
        }
        freeCarriers.await();
        System.out.println("working");
        try {
            lock.run(lease -> new CountDownLatch(1).await());
        } catch (WorkInterruptedException lost) {
            System.out.println("stopped: " + lost.reason());
        }
    }

    /** A class whose initializer never ends, which blocks carriers without using the CPU. */
    private static final class Pinned {
        static {
            while (!hasStopped) {
                LockSupport.park();
            }
        }

        static void enter() { }
    }
}
