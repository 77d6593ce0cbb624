package bench;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.function.Function;
import lockkeeper.Lockkeeper;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.RetryOneTime;

/** Measures lock pairs per second with the Lockkeeper client and with Curator. See run.sh. */
final class Load {
    private static final List<Workload> WORKLOADS = List.of(
            new Workload(1, 1, 1), new Workload(64, 1, 64),
            new Workload(64, 64, 64), new Workload(16, 16, 1));

    /** The workloads in which run-once jobs are compared with lock pairs. */
    private static final List<Workload> JOB_WORKLOADS =
            List.of(new Workload(1, 1, 1), new Workload(64, 64, 64));

    /** The workloads in which both clients use ZooKeeper. */
    private static final List<Workload> GATEWAY_WORKLOADS =
            List.of(new Workload(1, 1, 1), new Workload(100, 1, 1), new Workload(1_000, 1, 1));

    private record Workload(int threads, int clients, int locks) {}

    /** Acquires and releases one lock. */
    private interface Pair {
        void run() throws Exception;
    }

    /** A connected client, which prepares a pair for a lock name. */
    private record Client(Function<String, Pair> prepare, Runnable close) {}

    private Load() {}

    public static void main(String[] args) throws Exception {
        Callable<Client> ours = () -> lockkeeper(args[0]);
        Callable<Client> theirs = () -> curator(args[1]);
        Callable<Client> jobs = () -> jobs(args[0]);
        Callable<Client> gateway = () -> lockkeeper("zookeeper://" + args[1]);
        double seconds = Double.parseDouble(args[3]);
        double warmUp = Double.parseDouble(args[4]);
        measure(theirs, new Workload(64, 8, 48), warmUp);
        measure(ours, new Workload(64, 8, 48), warmUp / 5);
        measure(jobs, new Workload(64, 8, 48), warmUp / 5);
        measure(gateway, new Workload(64, 8, 48), warmUp / 5);
        for (int run = 0; run < Integer.parseInt(args[2]); run++) {
            for (Workload load : WORKLOADS) {
                System.out.printf("Java %d %d %d %d %d%n", load.threads, load.clients, load.locks,
                        measure(ours, load, seconds), measure(theirs, load, seconds));
            }
            for (Workload load : GATEWAY_WORKLOADS) {
                System.out.printf("Java/gateway %d 1 1 %d %d%n", load.threads,
                        measure(gateway, load, seconds), measure(theirs, load, seconds));
            }
            Workload one = new Workload(1, 1, 1);
            System.out.printf("Java/gateway/replay 1 1 1 %d %d%n",
                    measure(() -> replays("zookeeper://" + args[1]), one, seconds),
                    measure(() -> reads(args[1]), one, seconds));
            for (Workload load : JOB_WORKLOADS) {
                System.out.printf("once Java %d %d %d %d %d%n", load.threads, load.clients,
                        load.locks, measure(jobs, load, seconds), measure(ours, load, seconds));
            }
        }
    }

    private static Client lockkeeper(String url) throws InterruptedException {
        var client = Lockkeeper.connect(url);
        return new Client(name -> () -> client.lock(name).acquire().release(), client::close);
    }

    private static Client jobs(String url) throws InterruptedException {
        var client = Lockkeeper.connect(url);
        return new Client(name -> () -> client.once("java/" + UUID.randomUUID())
                .keep(Duration.ofSeconds(10)).run(String.class, lease -> ""), client::close);
    }

    private static Client replays(String url) throws InterruptedException {
        var client = Lockkeeper.connect(url);
        return new Client(name -> () -> client.once("replayed").keep(Duration.ofHours(1))
                .run(String.class, lease -> ""), client::close);
    }

    /** Reads a znode. Like a replay, the read must not be stale. */
    private static Client reads(String hosts) {
        CuratorFramework client = CuratorFrameworkFactory.newClient(hosts, new RetryOneTime(100));
        client.start();
        return new Client(name -> () -> {
            client.sync().forPath("/");
            client.getData().forPath("/");
        }, client::close);
    }

    private static Client curator(String hosts) {
        CuratorFramework client = CuratorFrameworkFactory.newClient(hosts, new RetryOneTime(100));
        client.start();
        return new Client(name -> {
            var lock = new InterProcessMutex(client, "/" + name);
            return () -> {
                lock.acquire();
                lock.release();
            };
        }, client::close);
    }

    private static long measure(Callable<Client> connect, Workload load, double seconds)
            throws Exception {
        List<Client> clients = new ArrayList<>();
        ExecutorService pool = Executors.newFixedThreadPool(load.threads);
        try {
            List<Pair> pairs = new ArrayList<>();
            for (int i = 0; i < load.threads; i++) {
                if (i < load.clients) {
                    clients.add(connect.call());
                }
                pairs.add(clients.get(i % load.clients).prepare.apply("java/" + i % load.locks));
                pairs.get(i).run();
            }
            long start = System.nanoTime();
            long end = start + (long) (seconds * 1e9);
            long total = 0;
            for (Future<Long> count
                    : pairs.stream().map(pair -> pool.submit(() -> repeat(pair, end))).toList()) {
                total += count.get();
            }
            return Math.round(total * 1e9 / (System.nanoTime() - start));
        } finally {
            pool.shutdownNow();
            clients.parallelStream().forEach(client -> client.close.run());
        }
    }

    private static long repeat(Pair pair, long end) throws Exception {
        long count = 0;
        while (System.nanoTime() - end < 0) {
            pair.run();
            count++;
        }
        return count;
    }
}
