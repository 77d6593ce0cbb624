package items;

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import javax.sql.DataSource;
import lockkeeper.spring.CurrentLock;
import lockkeeper.spring.RunOnce;
import lockkeeper.spring.Takeover;
import org.springframework.batch.core.job.Job;
import org.springframework.batch.core.job.builder.JobBuilder;
import org.springframework.batch.core.job.parameters.JobParametersBuilder;
import org.springframework.batch.core.launch.JobOperator;
import org.springframework.batch.core.repository.JobRepository;
import org.springframework.batch.core.step.Step;
import org.springframework.batch.core.step.builder.StepBuilder;
import org.springframework.batch.infrastructure.item.ItemReader;
import org.springframework.batch.infrastructure.item.database.builder.JdbcCursorItemReaderBuilder;
import org.springframework.batch.infrastructure.item.file.builder.FlatFileItemReaderBuilder;
import org.springframework.batch.infrastructure.repeat.RepeatStatus;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Profile;
import org.springframework.core.io.FileSystemResource;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.scheduling.annotation.EnableScheduling;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.stereotype.Component;
import org.springframework.transaction.PlatformTransactionManager;
import reactor.core.publisher.Mono;
import reactor.core.scheduler.Schedulers;

/**
 * Processes 100 items, in one application context for each job name. A name has the form
 * READER-PARAMETER-THREAD. The first site starts its jobs at once, and hangs at item 35.
 */
@SpringBootApplication
@EnableScheduling
class Items {
    private static final boolean IS_FIRST = Boolean.getBoolean("first");

    @Value("${name}")
    String name;
    @Autowired
    JobRepository repository;
    @Autowired
    PlatformTransactionManager transactions;
    @Autowired
    DataSource source;

    public static void main(String[] arguments) {
        for (String name : System.getProperty("jobs").split(",")) {
            Nightly nightly = SpringApplication.run(Items.class, Stream.concat(Stream.of(arguments),
                Stream.of("--name=" + name)).toArray(String[]::new)).getBean(Nightly.class);
            if (IS_FIRST) {
                new Thread(nightly::run).start();
            }
        }
    }

    @Bean
    Job job() throws Exception {
        JobBuilder job = new JobBuilder(name, repository);
        String all = "SELECT id FROM items WHERE job = '" + name + "'";
        if (name.startsWith("steps")) {
            List<Integer> loaded = new ArrayList<>();
            Step load = new StepBuilder("load", repository).tasklet((contribution, context) -> {
                loaded.addAll(new JdbcTemplate(source)
                    .queryForList(all + " AND writes = 0 ORDER BY id", Integer.class));
                return RepeatStatus.FINISHED;
            }, transactions).build();
            return job.start(load).next(step(() -> loaded.isEmpty() ? null : loaded.remove(0)))
                .build();
        }
        if (name.startsWith("file")) {
            Path file = Files.write(Files.createTempFile(Path.of("."), name, ".txt"),
                IntStream.rangeClosed(1, 100).mapToObj(Integer::toString).toList());
            return job.start(step(new FlatFileItemReaderBuilder<Integer>().name("lines")
                .resource(new FileSystemResource(file))
                .lineMapper((line, number) -> Integer.valueOf(line)).build())).build();
        }
        return job.start(step(new JdbcCursorItemReaderBuilder<Integer>().name("rows")
            .dataSource(source).rowMapper((row, index) -> row.getInt(1))
            .sql(all + (name.startsWith("shrinking") ? " AND writes = 0" : "") + " ORDER BY id")
            .build())).build();
    }

    private Step step(ItemReader<Integer> reader) {
        return new StepBuilder("process", repository)
            .<Integer, Integer>chunk(10).transactionManager(transactions).reader(reader)
            .writer(chunk -> chunk.forEach(id -> {
                new JdbcTemplate(source).update(
                    "UPDATE items SET writes = writes + 1 WHERE job = ? AND id = ?", name, id);
                if (IS_FIRST && id == 35) {
                    System.out.println(name + " hangs");
                    new CompletableFuture<>().join();
                }
            })).build();
    }

    abstract static class Nightly {
        @Autowired
        JobOperator operator;
        @Autowired
        Job job;

        public void run() {
            String[] parts = job.getName().split("-");
            var parameters = new JobParametersBuilder().addString("run", switch (parts[1]) {
                case "timestamp" -> Long.toString(System.currentTimeMillis());
                case "uuid" -> UUID.randomUUID().toString();
                default -> CurrentLock.scheduledAt().toString();
            }).toJobParameters();
            Callable<?> launch = () -> operator.start(job, parameters);
            Mono.fromCallable(launch).subscribeOn(parts[2].equals("reactor")
                ? Schedulers.boundedElastic() : Schedulers.immediate()).block();
        }
    }

    @Component
    @Profile("RESUME")
    static class Resuming extends Nightly {
        @Override
        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce(value = "${name}", takeOver = true, jobs = "${name}", onTakeover = Takeover.RESUME)
        public void run() {
            super.run();
        }
    }

    @Component
    @Profile("START_OVER")
    static class StartingOver extends Nightly {
        @Override
        @Scheduled(cron = "${cron}", zone = "UTC")
        @RunOnce(value = "${name}", takeOver = true, jobs = "${name}",
            onTakeover = Takeover.START_OVER)
        public void run() {
            super.run();
        }
    }
}
