package lockkeeper.spring;

import java.time.Duration;
import java.time.Instant;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Supplier;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import lockkeeper.Lockkeeper;
import lockkeeper.spring.batch.BatchJobs;
import org.springframework.boot.autoconfigure.AutoConfigurationPackages;
import org.springframework.context.ApplicationContext;
import org.springframework.context.ApplicationListener;
import org.springframework.context.event.ContextClosedEvent;
import org.springframework.core.Ordered;
import org.springframework.util.function.SingletonSupplier;

/** What the annotated methods of one application context share. */
final class Instance implements ApplicationListener<ContextClosedEvent>, Ordered {
    /** Starts the result of a run and the purpose of its lock. */
    private static final String OWNER_PREFIX = "@RunOnce in ";
    private static final Pattern OWNER = Pattern.compile(OWNER_PREFIX + "[\\p{L}\\p{N}._-]+");
    private static final int NAME_LENGTH_MAX = 60;

    final ApplicationContext context;
    final BatchJobs batch;
    final Transactions transactions;
    final ClusterClock clock = new ClusterClock();
    final ThreadPools pools;
    final AsyncActivity activity;
    final ConfiguredExecutor configuredExecutor = new ConfiguredExecutor(this);
    /** What to do when the shutdown begins. */
    final Set<Runnable> onClose = ConcurrentHashMap.newKeySet();
    /** The runs that are in progress. */
    final Set<JobRun> runs = ConcurrentHashMap.newKeySet();
    /** The latest time that this instance has begun, by key. */
    final Map<String, Instant> ownTimes = new ConcurrentHashMap<>();
    /** How long each run waits for an {@code @Async} call to start, whatever its timeout. */
    volatile Duration slowAsyncStart = Duration.ofMinutes(1);

    private final Supplier<Lockkeeper> client;
    private volatile boolean isClosing;

    Instance(ApplicationContext context, BatchJobs batch) {
        this.context = context;
        this.batch = batch;
        pools = new ThreadPools(context);
        activity = new AsyncActivity(pools);
        transactions = new Transactions(context.getEnvironment()
            .getProperty("lockkeeper.allow-outer-transaction", Boolean.class, false));
        // An advisor is created before the other beans.
        client = SingletonSupplier.of(() -> context.getBean(Lockkeeper.class));
    }

    Lockkeeper client() {
        return client.get();
    }

    boolean isClosing() {
        return isClosing;
    }

    /** Identifies the application by its name, or else by its main package. */
    String owner() {
        String name = context.getEnvironment().getProperty("spring.application.name", "");
        if (name.isEmpty() && AutoConfigurationPackages.has(context)) {
            name = String.join("-", AutoConfigurationPackages.get(context));
        }
        return OWNER_PREFIX + name.substring(0, Math.min(name.length(), NAME_LENGTH_MAX))
            .replaceAll("[^\\p{L}\\p{N}._-]", "-");
    }

    /** Throws if {@code text} names another application, unless the user has chosen the keys. */
    void checkOwner(String key, String text) {
        Matcher other = OWNER.matcher(text);
        if (other.find() && !other.group().equals(owner())
                && !context.getEnvironment().containsProperty("lockkeeper.key-prefix")) {
            throw new IllegalStateException("the key " + key + " is used by " + owner() + " and by "
                + other.group() + ", so each would suppress the other's runs. Give this "
                + "application its own lockkeeper.key-prefix. If both run the same job, or it was "
                + "renamed, set that property to an empty text");
        }
    }

    @Override
    public void onApplicationEvent(ContextClosedEvent event) {
        if (event.getApplicationContext() == context) {
            isClosing = true;
            onClose.forEach(Runnable::run);
        }
    }

    /** Precedes the executors, whose shutdown can make a job fail. */
    @Override
    public int getOrder() {
        return HIGHEST_PRECEDENCE;
    }
}
