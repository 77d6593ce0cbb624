package trucks;

import java.time.Instant;
import java.time.ZoneOffset;
import java.util.Map;
import java.util.Scanner;
import javax.sql.DataSource;
import lockkeeper.spring.RunOnce;
import lockkeeper.spring.Takeover;
import org.springframework.batch.core.configuration.annotation.StepScope;
import org.springframework.batch.core.configuration.support.MapJobRegistry;
import org.springframework.batch.core.job.Job;
import org.springframework.batch.core.job.JobExecutionException;
import org.springframework.batch.core.job.builder.JobBuilder;
import org.springframework.batch.core.launch.JobOperator;
import org.springframework.batch.core.launch.support.TaskExecutorJobOperator;
import org.springframework.batch.core.partition.support.SimplePartitioner;
import org.springframework.batch.core.repository.JobRepository;
import org.springframework.batch.core.step.Step;
import org.springframework.batch.core.step.builder.StepBuilder;
import org.springframework.batch.infrastructure.item.ItemProcessor;
import org.springframework.batch.infrastructure.item.ItemWriter;
import org.springframework.batch.infrastructure.item.database.JdbcPagingItemReader;
import org.springframework.batch.infrastructure.item.database.Order;
import org.springframework.batch.infrastructure.item.database.builder.JdbcPagingItemReaderBuilder;
import org.springframework.batch.infrastructure.item.support.ListItemReader;
import org.springframework.batch.infrastructure.item.support.SynchronizedItemReader;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.ApplicationRunner;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Primary;
import org.springframework.context.annotation.Profile;
import org.springframework.core.task.SimpleAsyncTaskExecutor;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.scheduling.TaskScheduler;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.transaction.PlatformTransactionManager;
import trucks.AssignmentJob.Assignment;
import trucks.AssignmentJob.Truck;

/** Replaces parts of the example with other common ways to write them. */
@Configuration
class Variants {
    /** Lets the test choose a time when all sites have almost started. */
    @Bean
    String cron(JobOperator operator, Job job) {
        System.out.println("waiting for the schedule");
        return new Scanner(System.in).nextLine();
    }

    @Bean
    @Profile("now")
    ApplicationRunner now(TaskScheduler scheduler, NightlyRun run) {
        return arguments -> scheduler.schedule(() -> {
            try {
                run.assignTrucks();
            } catch (JobExecutionException error) {
                throw new IllegalStateException(error);
            }
        }, Instant.now());
    }

    @Bean
    @Primary
    @Profile("async")
    JobOperator asyncOperator(JobRepository repository) {
        var launcher = new TaskExecutorJobOperator();
        launcher.setJobRepository(repository);
        launcher.setJobRegistry(new MapJobRegistry());
        launcher.setTaskExecutor(new SimpleAsyncTaskExecutor());
        return launcher;
    }

    @Bean
    @StepScope
    SynchronizedItemReader<Truck> unassigned(JdbcTemplate jdbc) {
        return new SynchronizedItemReader<>(new ListItemReader<>(jdbc.query(
            "SELECT * FROM trucks WHERE id NOT IN (SELECT truck FROM assignments) ORDER BY id",
            (row, index) -> new Truck(row.getInt("id"), row.getString("depot")))));
    }

    /** A reader of unprocessed items must not resume. */
    static class StartingOver extends NightlyRun {
        StartingOver(JobOperator operator, Job job) {
            super(operator, job, ZoneOffset.UTC);
        }

        @Override
        @Scheduled(cron = "${trucks.cron}", zone = "UTC")
        @RunOnce(value = "assign-trucks", jobs = "assignTrucks", takeOver = true,
            onTakeover = Takeover.START_OVER)
        public void assignTrucks() throws JobExecutionException {
            super.assignTrucks();
        }
    }

    @Bean
    @Profile("threads")
    NightlyRun nightlyRun(JobOperator operator, Job job) {
        return new StartingOver(operator, job);
    }

    @Bean("assignTrucks")
    @Profile("threads")
    Job threaded(JobRepository repository, PlatformTransactionManager transactions,
            SynchronizedItemReader<Truck> reader, ItemProcessor<Truck, Assignment> planner,
            ItemWriter<Assignment> writer) {
        return new JobBuilder("assignTrucks", repository)
            .start(new StepBuilder("assign", repository).<Truck, Assignment>chunk(5)
                .transactionManager(transactions).reader(reader).processor(planner).writer(writer)
                .taskExecutor(new SimpleAsyncTaskExecutor()).build()).build();
    }

    @Bean
    @StepScope
    JdbcPagingItemReader<Truck> half(DataSource source,
            @Value("#{stepExecution.stepName}") String partition) throws Exception {
        return new JdbcPagingItemReaderBuilder<Truck>().name("half").dataSource(source)
            .selectClause("id, depot").fromClause("trucks")
            .whereClause("id % 2 = " + partition.charAt(partition.length() - 1))
            .sortKeys(Map.of("id", Order.ASCENDING))
            .rowMapper((row, index) -> new Truck(row.getInt("id"), row.getString("depot"))).build();
    }

    @Bean("assignTrucks")
    @Profile("partitions")
    Job partitioned(JobRepository repository, PlatformTransactionManager transactions,
            JdbcPagingItemReader<Truck> reader, ItemProcessor<Truck, Assignment> planner,
            ItemWriter<Assignment> writer) {
        Step worker = new StepBuilder("assign", repository).<Truck, Assignment>chunk(10)
            .transactionManager(transactions).reader(reader).processor(planner).writer(writer)
            .build();
        return new JobBuilder("assignTrucks", repository).start(new StepBuilder("split", repository)
            .partitioner("assign", new SimplePartitioner()).step(worker).gridSize(2)
            .taskExecutor(new SimpleAsyncTaskExecutor()).build()).build();
    }
}
