package trucks;

import java.time.LocalDate;
import javax.sql.DataSource;
import org.springframework.batch.core.configuration.annotation.StepScope;
import org.springframework.batch.core.job.Job;
import org.springframework.batch.core.job.builder.JobBuilder;
import org.springframework.batch.core.repository.JobRepository;
import org.springframework.batch.core.step.Step;
import org.springframework.batch.core.step.builder.StepBuilder;
import org.springframework.batch.infrastructure.item.ItemProcessor;
import org.springframework.batch.infrastructure.item.ItemWriter;
import org.springframework.batch.infrastructure.item.database.JdbcCursorItemReader;
import org.springframework.batch.infrastructure.item.database.builder.JdbcCursorItemReaderBuilder;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.transaction.PlatformTransactionManager;

/** The Spring Batch job. Its parameter is the business date. */
@Configuration
class AssignmentJob {
    private static final int CHUNK_SIZE = 10;

    record Truck(int id, String depot) { }

    record Assignment(int truck, String state) { }

    @Bean
    Job assignTrucks(JobRepository repository, PlatformTransactionManager transactions,
            JdbcCursorItemReader<Truck> reader, ItemProcessor<Truck, Assignment> planner,
            ItemWriter<Assignment> writer) {
        Step step = new StepBuilder("assign", repository)
                .<Truck, Assignment>chunk(CHUNK_SIZE)
                .transactionManager(transactions)
                .reader(reader)
                .processor(planner)
                .writer(writer)
                .build();
        return new JobBuilder("assignTrucks", repository).start(step).build();
    }

    /** Saves its position with each chunk. */
    @Bean
    @StepScope
    JdbcCursorItemReader<Truck> trucks(DataSource dataSource) {
        return new JdbcCursorItemReaderBuilder<Truck>()
                .name("trucks")
                .dataSource(dataSource)
                .sql("SELECT id, depot FROM trucks ORDER BY id")
                .rowMapper((row, index) -> new Truck(row.getInt("id"), row.getString("depot")))
                .build();
    }

    @Bean
    @StepScope
    ItemWriter<Assignment> assignments(JdbcTemplate jdbc,
            @Value("#{jobParameters['day']}") LocalDate day, @Value("${trucks.site}") String site) {
        return chunk -> jdbc.batchUpdate(
                "INSERT INTO assignments (day, truck, state, site) VALUES (?, ?, ?, ?)",
                chunk.getItems().stream()
                        .map(it -> new Object[] {day, it.truck(), it.state(), site})
                        .toList());
    }

    /** Sends a truck to the state with the most freight. A depot without orders sends no truck. */
    @Bean
    ItemProcessor<Truck, Assignment> planner(JdbcTemplate jdbc) {
        String busiestState = """
                SELECT state FROM orders WHERE depot = ?
                GROUP BY state ORDER BY sum(pallets) DESC, state LIMIT 1""";
        return truck -> jdbc.queryForList(busiestState, String.class, truck.depot()).stream()
                .map(state -> new Assignment(truck.id(), state))
                .findFirst().orElse(null);
    }
}
