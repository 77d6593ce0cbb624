package bench;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;

/** The matrix generator for the Java client, the Spring starter and Curator. */
final class Load {
    private static final ExecutorService POOL = Executors.newCachedThreadPool();

    private Load() { }

    public static void main(String[] args) {
        try {
            serve(switch (args[0]) {
                case "lockkeeper" -> new JavaClient(args[1]);
                case "spring" -> new SpringClient(args[1]);
                default -> new CuratorClient(args[1]);
            });
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1);
        }
        System.exit(0);
    }

    private static void serve(Client client) throws Exception {
        var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            Request request = Request.parse(line);
            if (line.startsWith("fill")) {
                client.fill(request);
                System.out.println();
            } else {
                measure(client, request);
            }
        }
    }

    private static void measure(Client client, Request request) throws Exception {
        List<Client.Operation> operations = new ArrayList<>();
        for (int worker = 0; worker < request.workers(); worker++) {
            operations.add(client.prepare(request, worker));
        }
        long start = System.nanoTime();
        long end = start + (long) (request.seconds() * 1e9);
        long total = 0;
        for (Future<Long> count
                : POOL.invokeAll(operations.stream().map(it -> repeating(it, end)).toList())) {
            total += count.get();
        }
        System.out.println(total + " " + (System.nanoTime() - start) / 1e9);
    }

    private static Callable<Long> repeating(Client.Operation operation, long end) {
        return () -> {
            long count = 0;
            for (; System.nanoTime() - end < 0; count++) {
                operation.run();
            }
            return count;
        };
    }
}
