package lockkeeper.spring;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.Collections;
import java.util.List;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.IntConsumer;
import java.util.stream.Stream;
import javax.sql.DataSource;
import lockkeeper.OnceRecord;
import lockkeeper.spring.support.Frame;
import org.apache.commons.logging.LogFactory;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.springframework.batch.core.configuration.support.MapJobRegistry;
import org.springframework.batch.core.job.JobExecution;
import org.springframework.batch.core.job.builder.JobBuilder;
import org.springframework.batch.core.job.parameters.JobParametersBuilder;
import org.springframework.batch.core.job.parameters.RunIdIncrementer;
import org.springframework.batch.core.launch.JobOperator;
import org.springframework.batch.core.launch.support.TaskExecutorJobOperator;
import org.springframework.batch.core.partition.support.SimplePartitioner;
import org.springframework.batch.core.repository.JobRepository;
import org.springframework.batch.core.repository.support.JdbcJobRepositoryFactoryBean;
import org.springframework.batch.core.scope.JobScope;
import org.springframework.batch.core.step.Step;
import org.springframework.batch.core.step.builder.StepBuilder;
import org.springframework.batch.infrastructure.item.database.builder.JdbcCursorItemReaderBuilder;
import org.springframework.batch.infrastructure.support.transaction.ResourcelessTransactionManager;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.SpringBootVersion;
import org.springframework.context.ApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Scope;
import org.springframework.context.annotation.ScopedProxyMode;
import org.springframework.core.io.ClassPathResource;
import org.springframework.core.task.SimpleAsyncTaskExecutor;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.jdbc.datasource.init.ResourceDatabasePopulator;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.scheduling.annotation.Async;
import org.springframework.scheduling.annotation.EnableAsync;
import org.springframework.scheduling.annotation.Scheduled;

/** Starts instances that share a JDBC job repository. */
abstract class BatchApplications extends Applications {
    static final int ITEMS = 12;
    private static final int GATED_ITEM = 6;

    final String url = "jdbc:h2:mem:" + UUID.randomUUID() + ";DB_CLOSE_DELAY=-1";
    final JdbcTemplate database = new JdbcTemplate(new DriverManagerDataSource(url));
    final CountDownLatch atGate = new CountDownLatch(1);
    final CompletableFuture<Void> gate = new CompletableFuture<>();

    /** The configuration of one instance, and its jobs. */
    static class Site {
        final DataSource source;
        final JdbcTransactionManager transactions;
        /** What the annotated method does. */
        volatile Callable<?> body;
        volatile IntConsumer onItem = item -> { };
        String shape = "simple";
        String name = "assign";
        JobRepository repository;
        JobOperator operator;
        Runnable method;
        ApplicationContext context;

        Site(@Value("${url}") String url) {
            source = new DriverManagerDataSource(url);
            transactions = new JdbcTransactionManager(source);
        }

        @Bean
        JdbcTransactionManager transactions() {
            return transactions;
        }

        @Bean
        JdbcJobRepositoryFactoryBean repository() {
            var factory = new JdbcJobRepositoryFactoryBean();
            factory.setDataSource(source);
            factory.setTransactionManager(transactions);
            return factory;
        }

        @Bean
        TaskExecutorJobOperator operator(JobRepository jobs, @Value("${async}") boolean isAsync) {
            var launcher = new TaskExecutorJobOperator();
            launcher.setJobRepository(jobs);
            launcher.setJobRegistry(new MapJobRegistry());
            launcher.setTaskExecutor(isAsync ? new SimpleAsyncTaskExecutor() : Runnable::run);
            return launcher;
        }

        @Bean
        static JobScope jobScope() {
            JobScope scope = new JobScope();
            scope.setAutoProxy(false);
            return scope;
        }

        @Bean
        @Scope(value = "job", proxyMode = ScopedProxyMode.INTERFACES)
        Step scopedStep() {
            return step("a");
        }

        JobExecution launch(String tenant, String style) throws Exception {
            var parameters = new JobParametersBuilder().addString("tenant", tenant);
            switch (style) {
                case "timestamp" -> parameters.addLong("at", System.nanoTime());
                case "incrementer" -> parameters.addLong("run.id", new JdbcTemplate(source)
                    .queryForObject("SELECT count(*) FROM batch_job_instance", Long.class));
                default -> parameters.addLong("note", System.nanoTime(), false);
            }
            JobBuilder job = new JobBuilder(name, repository);
            job = style.equals("incrementer") ? job.incrementer(new RunIdIncrementer()) : job;
            job = shape.equals("single use") ? job.preventRestart() : job;
            Step step = shape.equals("scoped") ? context.getBean(Step.class) : step(tenant);
            return operator.start(shape.equals("flow") ? job.start(step).on("*").end().end().build()
                : job.start(step).build(), parameters.toJobParameters());
        }

        private static SimpleAsyncTaskExecutor oneThread() {
            var executor = new SimpleAsyncTaskExecutor();
            executor.setConcurrencyLimit(1);
            return executor;
        }

        private Step step(String tenant) {
            var reader = new JdbcCursorItemReaderBuilder<Integer>().name("items").dataSource(source)
                .sql("SELECT x FROM system_range(1, " + ITEMS + ")" + (shape.equals("shrinking")
                    ? " WHERE x NOT IN (SELECT item FROM done)" : ""))
                .rowMapper((row, index) -> row.getInt(1)).build();
            var builder = new StepBuilder("step", repository)
                .<Integer, Integer>chunk(2).transactionManager(transactions).reader(reader)
                .writer(chunk -> chunk.forEach(item -> {
                    new JdbcTemplate(source).update("INSERT INTO done VALUES (?, ?)", tenant, item);
                    onItem.accept(item);
                }));
            if (shape.equals("unreliable") && SpringBootVersion.getVersion().startsWith("3")) {
                builder.taskExecutor(oneThread());
            } else if (shape.equals("unreliable")) {
                builder.transactionManager(new ResourcelessTransactionManager());
            }
            return !shape.equals("partitioned") ? builder.build()
                : new StepBuilder("manager", repository)
                    .partitioner("step", new SimplePartitioner()).step(builder.build()).gridSize(1)
                    .taskExecutor(new SimpleAsyncTaskExecutor()).build();
        }
    }

    @EnableAsync
    static class Background {
        @Async
        public Future<?> call(Callable<?> body) throws Exception {
            return CompletableFuture.completedFuture(body.call());
        }
    }

    abstract static class Nightly {
        @Autowired
        Site site;

        public void run() {
            try {
                site.body.call();
            } catch (InterruptedException interrupt) {
                Thread.currentThread().interrupt();
            } catch (Exception error) {
                // Many applications only log the launcher's checked exceptions.
                LogFactory.getLog(Nightly.class).error("the launch failed", error);
            }
        }
    }

    static class Plain extends Nightly {
        @Override
        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce(value = "nightly", jobs = "assign")
        public void run() {
            super.run();
        }
    }

    static class Resuming extends Nightly {
        @Override
        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce(value = "nightly", jobs = "assign", takeOver = true, onTakeover = Takeover.RESUME)
        public void run() {
            super.run();
        }
    }

    static class StartingOver extends Nightly {
        @Override
        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce(value = "nightly", jobs = "assign", takeOver = true,
            onTakeover = Takeover.START_OVER)
        public void run() {
            super.run();
        }
    }

    @BeforeEach
    void createTables() {
        new ResourceDatabasePopulator(
            new ClassPathResource("org/springframework/batch/core/schema-h2.sql"))
            .execute(database.getDataSource());
        database.execute("CREATE TABLE done (tenant varchar, item int)");
    }

    @AfterEach
    void openGate() {
        gate.complete(null);
    }

    Site site(Class<? extends Nightly> method, boolean isAsync, Class<?>... others) {
        var context = start(Stream.concat(Stream.of(Site.class, method, Background.class),
            Stream.of(others)).toList(), cron, "url=" + url, "async=" + isAsync);
        Site site = siteOf(context);
        site.method = context.getBean(method)::run;
        site.body = () -> site.launch("a", "fixed");
        return site;
    }

    Site site(Class<? extends Nightly> method, boolean isAsync, String shape, String style) {
        Site site = site(method, isAsync);
        site.shape = shape;
        site.body = () -> site.launch("a", style);
        return site;
    }

    /** Makes the writer throw once. */
    static void failAt(Site site, int count) {
        AtomicInteger items = new AtomicInteger();
        site.onItem = item -> Integer.parseInt(items.incrementAndGet() == count ? "x" : "1");
    }

    static Site siteOf(ApplicationContext context) {
        Site site = context.getBean(Site.class);
        site.context = context;
        site.repository = context.getBean(JobRepository.class);
        site.operator = context.getBean(JobOperator.class);
        return site;
    }

    /** Leaves a chunk's transaction open. Like a driver, the gate ignores interrupts. */
    CompletableFuture<Void> runToGate(Site site) throws InterruptedException {
        site.onItem = item -> {
            if (item == GATED_ITEM) {
                atGate.countDown();
                gate.join();
                Optional.ofNullable(Frame.current()).ifPresent(it -> it.lease().lost().join());
            }
        };
        var call = CompletableFuture.runAsync(site.method, task -> new Thread(task).start());
        atGate.await();
        return call;
    }

    List<String> statuses() {
        return database.queryForList(
            "SELECT status FROM batch_job_execution ORDER BY job_execution_id", String.class);
    }

    void assertFails(Site site, String cause) throws Exception {
        String message = assertThrows(IllegalStateException.class, site.method::run).getMessage();
        assertTrue(message.contains(cause), message);
        assertEquals(OnceRecord.State.FAILED, state("nightly"));
    }

    void assertDoneOnce(int tenants) throws Exception {
        assertEquals(Collections.nCopies(tenants * ITEMS, 1), database.queryForList(
            "SELECT count(*) FROM done GROUP BY tenant, item", Integer.class));
        assertEquals(OnceRecord.State.COMPLETED, state("nightly"));
    }
}
