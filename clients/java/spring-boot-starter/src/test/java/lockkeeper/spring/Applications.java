package lockkeeper.spring;

import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import ch.qos.logback.classic.Level;
import ch.qos.logback.classic.Logger;
import ch.qos.logback.classic.spi.ILoggingEvent;
import ch.qos.logback.core.AppenderBase;
import java.time.Instant;
import java.time.ZoneOffset;
import java.time.ZonedDateTime;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.CountDownLatch;
import lockkeeper.OnceRecord;
import lockkeeper.junit.LockkeeperServer;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.api.function.Executable;
import org.slf4j.LoggerFactory;
import org.springframework.beans.factory.DisposableBean;
import org.springframework.boot.Banner;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.autoconfigure.ImportAutoConfiguration;
import org.springframework.boot.autoconfigure.context.LifecycleAutoConfiguration;
import org.springframework.boot.autoconfigure.task.TaskSchedulingAutoConfiguration;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.NestedExceptionUtils;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.support.AbstractPlatformTransactionManager;
import org.springframework.transaction.support.DefaultTransactionStatus;
import org.springframework.util.function.ThrowingConsumer;

/** Starts instances of an application against one real server. */
@Timeout(120)
abstract class Applications {
    @RegisterExtension
    final LockkeeperServer server = new LockkeeperServer();
    /** The events of all instances, in order. */
    final Events events = new Events();
    /** All calls belong to one time, which is much nearer than the next. */
    final String cron = cronOfHoursAgo(3);

    private final List<ConfigurableApplicationContext> instances = new ArrayList<>();

    static final class Events {
        final List<String> all = new CopyOnWriteArrayList<>();
        /** What the annotated methods do. */
        volatile Callable<?> work = () -> null;
    }

    @Configuration(proxyBeanMethods = false)
    @ImportAutoConfiguration({LockkeeperAutoConfiguration.class,
        LifecycleAutoConfiguration.class, TaskSchedulingAutoConfiguration.class})
    @EnableTransactionManagement(proxyTargetClass = true)
    static class Base { }

    /** Records commits and rollbacks, together with the lock that is held at that moment. */
    @SuppressWarnings("serial")
    static class Database extends AbstractPlatformTransactionManager implements DisposableBean {
        private final Events events;

        Database(Events events) {
            this.events = events;
        }

        @Override
        protected Object doGetTransaction() {
            return new Object();
        }

        @Override
        protected void doBegin(Object transaction, TransactionDefinition definition) { }

        @Override
        protected void doCommit(DefaultTransactionStatus status) {
            events.all.add("commit, held: " + CurrentLock.lease().isHeld());
        }

        @Override
        protected void doRollback(DefaultTransactionStatus status) {
            events.all.add("rollback");
        }

        @Override
        public void destroy() {
            events.all.add("database closed");
        }
    }

    /** Returns the property for a daily schedule in UTC. */
    static String cronOfHoursAgo(int hours) {
        int hour = ZonedDateTime.now(ZoneOffset.UTC).minusHours(hours).getHour();
        return "cron=0 0 " + hour + " * * *";
    }

    /** Calls a job as its scheduler does, so that the call is never late. */
    static void runPlanned(Runnable job) {
        new Tick(Tick.Kind.DUE, Instant.now()).run(job);
    }

    @AfterEach
    void stopInstances() {
        instances.forEach(ConfigurableApplicationContext::close);
    }

    ConfigurableApplicationContext start(List<Class<?>> beans, String... properties) {
        var instance = new SpringApplicationBuilder(Base.class, Database.class)
            .sources(beans.toArray(Class<?>[]::new)).web(WebApplicationType.NONE)
            .bannerMode(Banner.Mode.OFF).registerShutdownHook(false)
            .initializers(context -> context.getBeanFactory().registerSingleton("events", events))
            .properties("lockkeeper.url=" + server.url(), "logging.level.root=off")
            .properties(properties).run();
        instances.add(instance);
        return instance;
    }

    Optional<OnceRecord> record(String key) throws InterruptedException {
        return server.newClient().once(key).key().record();
    }

    OnceRecord.State state(String key) throws InterruptedException {
        return record(key).orElseThrow().state();
    }

    void assertStartFails(String cause, List<Class<?>> beans, String... properties) {
        assertMessage(cause, () -> start(beans, properties));
    }

    static void assertMessage(String cause, Executable call) {
        Throwable error = assertThrows(RuntimeException.class, call);
        assertTrue(NestedExceptionUtils.getMostSpecificCause(error).getMessage().contains(cause),
            error.toString());
    }

    /** Starts a call in another thread. Its method blocks until the result is counted down. */
    CountDownLatch block(Runnable call) throws InterruptedException {
        CountDownLatch started = new CountDownLatch(1);
        CountDownLatch finish = new CountDownLatch(1);
        events.work = () -> {
            events.work = () -> null;
            started.countDown();
            finish.await();
            return null;
        };
        CompletableFuture.runAsync(call, task -> new Thread(task).start());
        started.await();
        return finish;
    }

    /** Returns the lines that jobs log during {@code action}, which receives the same list. */
    static List<String> logOf(ThrowingConsumer<List<String>> action) throws Exception {
        List<String> lines = new CopyOnWriteArrayList<>();
        var appender = new AppenderBase<ILoggingEvent>() {
            @Override
            protected void append(ILoggingEvent event) {
                lines.add(event.toString());
            }
        };
        appender.start();
        Logger logger = (Logger) LoggerFactory.getLogger(RunOnce.class);
        logger.setLevel(Level.INFO);
        logger.addAppender(appender);

        try {
            action.acceptWithException(lines);
            return lines;
        } finally {
            logger.detachAppender(appender);
            logger.setLevel(null);
        }
    }

    static void await(Callable<Boolean> condition) throws Exception {
        while (!condition.call()) {
            Thread.sleep(10);
        }
    }

    static void work(Events events, String event) {
        events.all.add(event);
        try {
            events.work.call();
        } catch (RuntimeException error) {
            throw error;
        } catch (Exception error) {
            throw new IllegalStateException(error);
        }
    }
}
