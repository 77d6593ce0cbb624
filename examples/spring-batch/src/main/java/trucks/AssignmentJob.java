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
import org.springframework.batch.infrastructure.item.database.JdbcCursorItemReader;
import org.springframework.batch.infrastructure.item.database.builder.JdbcCursorItemReaderBuilder;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.transaction.PlatformTransactionManager;

/** The Spring Batch job. Its parameters are the business date and the fencing token. */
@Configuration
class AssignmentJob {
    private static final int CHUNK_SIZE = 10;

    record Truck(int id, String depot) { }

    record Assignment(int truck, String state) { }

    @Bean
    Job assignTrucks(JobRepository repository, PlatformTransactionManager transactions,
            JdbcCursorItemReader<Truck> reader, ItemProcessor<Truck, Assignment> planner,
            FencedWriter writer) {
        Step step = new StepBuilder("assign", repository)
                .<Truck, Assignment>chunk(CHUNK_SIZE)
                .transactionManager(transactions)
                .reader(reader)
                .processor(planner)
                .writer(writer)
                .build();
        return new JobBuilder("assignTrucks", repository).start(step).build();
    }

    /** Skips assigned trucks, so that any site can resume an interrupted run. */
    @Bean
    @StepScope
    JdbcCursorItemReader<Truck> unassignedTrucks(
            DataSource dataSource, @Value("#{jobParameters['day']}") LocalDate day) {
        return new JdbcCursorItemReaderBuilder<Truck>()
                .dataSource(dataSource)
                .sql("""
                        SELECT id, depot FROM trucks
                        WHERE NOT EXISTS (SELECT FROM assignments WHERE truck = id AND day = ?)
                        ORDER BY id""")
                .queryArguments(day)
                .rowMapper((row, index) -> new Truck(row.getInt("id"), row.getString("depot")))
                .saveState(false)
                .build();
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
