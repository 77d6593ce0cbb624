package lockkeeper.spring;

import io.micrometer.core.instrument.FunctionCounter;
import io.micrometer.core.instrument.Gauge;
import io.micrometer.core.instrument.MeterRegistry;
import io.micrometer.core.instrument.binder.MeterBinder;
import java.util.List;
import java.util.Locale;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import lockkeeper.ClientState;
import lockkeeper.Lockkeeper;

/** The Micrometer meters of the client and of the annotated methods. */
final class LockkeeperMetrics implements MeterBinder, CallObserver {
    private final Lockkeeper client;
    private final AtomicLong lostSessions = new AtomicLong();
    private final List<MeterRegistry> registries = new CopyOnWriteArrayList<>();

    LockkeeperMetrics(Lockkeeper client) {
        this.client = client;
        client.onStateChange(state -> lostSessions.addAndGet(state == ClientState.LOST ? 1 : 0));
    }

    @Override
    public void bindTo(MeterRegistry registry) {
        for (ClientState state : ClientState.values()) {
            Gauge.builder("lockkeeper.client.state", client, it -> it.state() == state ? 1 : 0)
                .tag("state", state.name().toLowerCase(Locale.ROOT)).register(registry);
        }
        FunctionCounter.builder("lockkeeper.sessions.lost", lostSessions, AtomicLong::get)
            .register(registry);
        registries.add(registry);
    }

    @Override
    public void record(GuardedMethod method, String outcome, long nanos) {
        for (MeterRegistry registry : registries) {
            registry.timer(method instanceof ScheduledJob ? "lockkeeper.job" : "lockkeeper.lock",
                "name", method.name(), "outcome", outcome).record(nanos, TimeUnit.NANOSECONDS);
        }
    }
}
