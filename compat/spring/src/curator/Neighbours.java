package curator;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.LockSupport;
import lockkeeper.spring.WithLock;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.RetryOneTime;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;

/** Competes for one lock through the starter and through Curator, and counts overlapping holds. */
@SpringBootApplication
class Neighbours {
    private static final int CURATOR_HOLDS = 300;
    private static final AtomicInteger HOLDERS = new AtomicInteger();
    private static final AtomicInteger OVERLAPS = new AtomicInteger();

    public static void main(String[] arguments) throws Exception {
        try (var context = SpringApplication.run(Neighbours.class, arguments);
             var curator = CuratorFrameworkFactory.newClient(arguments[0], new RetryOneTime(100))) {
            curator.start();
            Neighbours bean = context.getBean(Neighbours.class);
            bean.locked();
            AtomicBoolean isOver = new AtomicBoolean();
            CompletableFuture<Void> starter = CompletableFuture.runAsync(() -> {
                while (!isOver.get()) {
                    bean.locked();
                }
            });
            var mutex = new InterProcessMutex(curator, "/trucks/assign");
            for (int hold = 0; hold < CURATOR_HOLDS; hold++) {
                mutex.acquire();
                work();
                mutex.release();
            }
            isOver.set(true);
            starter.join();
            System.out.println("overlaps: " + OVERLAPS);
        }
    }

    @WithLock("trucks/assign")
    public void locked() {
        work();
    }

    private static void work() {
        if (HOLDERS.incrementAndGet() > 1) {
            OVERLAPS.incrementAndGet();
        }
        LockSupport.parkNanos(TimeUnit.MILLISECONDS.toNanos(5));
        HOLDERS.decrementAndGet();
    }
}
