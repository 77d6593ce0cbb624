package conformance;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.BufferedReader;
import java.io.FileDescriptor;
import java.io.FileOutputStream;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.math.BigInteger;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.time.ZoneId;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.LinkedBlockingQueue;
import lockkeeper.HeldLock;
import lockkeeper.Lease;
import lockkeeper.LockRequest;
import lockkeeper.Lockkeeper;
import lockkeeper.LockkeeperException;
import lockkeeper.OnceRequest;
import lockkeeper.OnceWork;
import lockkeeper.Schedule;

/** The conformance agent for the Java client. Each command runs on its own thread. */
final class Agent implements Runnable {
    private static final ObjectMapper JSON = new ObjectMapper();
    private static final PrintStream OUTPUT =
        new PrintStream(new FileOutputStream(FileDescriptor.out), true, StandardCharsets.UTF_8);
    private static final Map<Long, Lockkeeper> CLIENTS = new ConcurrentHashMap<>();
    private static final Map<Long, HeldLock> LOCKS = new ConcurrentHashMap<>();
    private static final Map<Long, Agent> CALLS = new ConcurrentHashMap<>();

    private final JsonNode command;
    private final long id;
    private final Thread thread = new Thread(this);
    private final BlockingQueue<JsonNode> answers = new LinkedBlockingQueue<>();

    private Agent(JsonNode command) {
        this.command = command;
        this.id = command.get("id").asLong();
    }

    public static void main(String[] args) throws IOException {
        var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            Agent call = new Agent(JSON.readTree(line));
            CALLS.put(call.id, call);
            call.thread.setDaemon(true);
            call.thread.start();
        }
    }

    @Override
    public void run() {
        try {
            execute(command.path("target").asLong());
        } catch (InterruptedException cancelled) {
            emit("cancelled", Map.of());
        } catch (LockkeeperException error) {
            emit("error", Map.of("code", error.code(), "message", error.getMessage()));
        } catch (IOException failed) {
            emit("error", Map.of("code", "FAILED"));
        } catch (RuntimeException bug) {
            bug.printStackTrace();
            Runtime.getRuntime().halt(1);
        } finally {
            CALLS.remove(id);
        }
    }

    private void execute(long target) throws InterruptedException, IOException {
        Optional<Agent> call = Optional.ofNullable(CALLS.get(target));
        switch (text("op")) {
            case "connect" -> {
                var builder = Lockkeeper.builder().url(text("url")).ttl(time("ttl_ms"));
                CLIENTS.put(id, builder.connect());
                emit("ok", Map.of());
            }
            case "close" -> {
                CLIENTS.remove(target).close();
                emit("ok", Map.of());
            }
            case "acquire" -> hold(acquire(CLIENTS.get(target)));
            case "reenter" -> hold(LOCKS.get(target).reenter());
            case "check" -> {
                long now = System.nanoTime();
                long remaining = LOCKS.get(target).remaining().toNanos();
                emit("checked", remaining == 0 ? Map.of() : Map.of("deadline", now + remaining));
            }
            case "release" -> {
                LOCKS.remove(target).release();
                emit("ok", Map.of());
            }
            case "run" -> LOCKS.remove(target).run(this::workForever);
            case "elect" -> CLIENTS.get(target).lock(text("lock")).keepRunning(this::workForever);
            case "once" -> emit("result", Map.of("value", once(CLIENTS.get(target))));
            case "answer" -> call.ifPresent(waiting -> waiting.answers.add(command));
            case "cancel" -> call.ifPresent(waiting -> waiting.thread.interrupt());
            default -> throw new IllegalArgumentException("unknown command " + command);
        }
    }

    private HeldLock acquire(Lockkeeper client) throws InterruptedException {
        LockRequest request = client.lock(text("lock")).onWait(it -> emit("queued", Map.of()));
        String[] mode = text("mode").split("/");
        if (mode.length == 2) {
            request = request.permits(Integer.parseInt(mode[0]), Integer.parseInt(mode[1]));
        } else if (mode[0].equals("s")) {
            request = request.shared();
        }
        if (!command.get("wait").asBoolean()) {
            return request.acquire(Duration.ZERO);
        }
        return command.has("timeout_ms") ? request.acquire(time("timeout_ms")) : request.acquire();
    }

    /** Reports a grant, and then the hold's notifications. */
    private void hold(HeldLock lock) {
        LOCKS.put(id, lock);
        var session = new BigInteger(Long.toUnsignedString(lock.sessionId()));
        emit("held", Map.of("token", lock.token(), "session", session));
        lock.onStateChange(state -> emit(switch (state) {
            case HELD -> "resumed";
            case SUSPENDED -> "suspended";
            case LOST -> "lost";
        }, Map.of()));
        lock.revoked().thenRun(() -> emit("revoked", Map.of()));
    }

    private void workForever(Lease lease) throws InterruptedException {
        emit("working", Map.of("token", lease.token()));
        try {
            Thread.sleep(Long.MAX_VALUE);
        } finally {
            emit("stopped", Map.of());
        }
    }

    private JsonNode once(Lockkeeper client) throws InterruptedException, IOException {
        OnceRequest request = client.once(text("key"));
        if (command.has("input")) {
            // Pass maps, lists and numbers, as an application would.
            request = request.input(JSON.treeToValue(command.get("input"), Object.class));
        }
        if (command.has("keep_ms")) {
            request = request.keep(time("keep_ms"));
        }
        if (command.has("every_ms")) {
            request = request.every(time("every_ms"));
        }
        if (command.has("schedule")) {
            request = request.schedule(Schedule.parse(text("schedule"), ZoneId.of(text("zone"))));
        }
        OnceWork<JsonNode, IOException> work = lease -> work(lease.token());
        if (!command.has("resolve")) {
            return request.run(JsonNode.class, work);
        }
        return request.run(JsonNode.class, work, run -> Optional.ofNullable(
            ask("resolve", Map.of("token", run.token(), "attempts", run.attempts()))));
    }

    private JsonNode work(long token) throws InterruptedException, IOException {
        try {
            return ask("work", Map.of("token", token));
        } catch (InterruptedException stop) {
            if (!command.has("absorb")) {
                throw stop;
            }
            Thread.currentThread().interrupt();
            return JSON.valueToTree("partial");
        }
    }

    /** Emits an event and returns the value of its answer, or null. */
    private JsonNode ask(String event, Map<String, ?> fields)
            throws InterruptedException, IOException {
        emit(event, fields);
        JsonNode answer = answers.take();
        if (answer.has("fail")) {
            throw new IOException("the test answered with a failure");
        }
        return answer.get("value");
    }

    private void emit(String event, Map<String, ?> fields) {
        ObjectNode line = JSON.valueToTree(fields);
        OUTPUT.print(line.put("id", id).put("event", event).put("at", System.nanoTime()) + "\n");
    }

    private String text(String field) {
        return command.get(field).asText();
    }

    private Duration time(String field) {
        return Duration.ofMillis(command.get(field).asLong());
    }
}
