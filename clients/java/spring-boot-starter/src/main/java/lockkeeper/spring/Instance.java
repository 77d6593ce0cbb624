package lockkeeper.spring;

import java.lang.reflect.Method;
import java.time.Instant;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Supplier;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import lockkeeper.Lockkeeper;
import lockkeeper.OnceRecord;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;
import org.springframework.boot.autoconfigure.AutoConfigurationPackages;
import org.springframework.context.ApplicationContext;
import org.springframework.context.ApplicationListener;
import org.springframework.context.event.ContextClosedEvent;
import org.springframework.core.Ordered;
import org.springframework.util.function.SingletonSupplier;

/** What the annotated methods of one application context share. */
final class Instance implements ApplicationListener<ContextClosedEvent>, Ordered {
    private static final Log LOG = LogFactory.getLog(RunOnce.class);
    /** Starts the result of a run and the purpose of its lock. */
    private static final String OWNER_PREFIX = "@RunOnce in ";
    private static final Pattern OWNER = Pattern.compile(OWNER_PREFIX + "[\\p{L}\\p{N}._-]+");
    private static final int NAME_LENGTH_MAX = 60;

    final ApplicationContext context;
    final GuardedMethods methods;
    final Transactions transactions;
    final ClusterClock clock = new ClusterClock();
    /** What to do when the shutdown begins. */
    final Set<Runnable> onClose = ConcurrentHashMap.newKeySet();
    /** The runs that are in progress. */
    final Set<JobRun> runs = ConcurrentHashMap.newKeySet();
    /** The methods whose latest run on this instance lost its lock or was interrupted. */
    final Set<Method> stoppedJobs = ConcurrentHashMap.newKeySet();
    /** The latest time that this instance has begun, by key. */
    final Map<String, Instant> ownTimes = new ConcurrentHashMap<>();

    private final Supplier<Lockkeeper> client;
    private final Set<String> sharedKeys = ConcurrentHashMap.newKeySet();
    private volatile boolean isClosing;

    Instance(ApplicationContext context, GuardedMethods methods) {
        this.context = context;
        this.methods = methods;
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

    void checkOwner(String key, OnceRecord record) {
        checkOwner(key, record.result());
    }

    /** Warns once if {@code text} names another application as the owner of a run. */
    void checkOwner(String key, String text) {
        Matcher other = OWNER.matcher(text);
        if (other.find() && !other.group().equals(owner()) && sharedKeys.add(key)) {
            LOG.warn("The key " + key + " is used by " + owner() + " and by " + other.group()
                + ", so each run of one application suppresses a run of the other. If these are "
                + "different jobs, give each application its own lockkeeper.key-prefix");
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
