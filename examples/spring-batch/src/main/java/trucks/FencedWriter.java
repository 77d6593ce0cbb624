package trucks;

import java.time.LocalDate;
import org.springframework.batch.core.configuration.annotation.StepScope;
import org.springframework.batch.infrastructure.item.Chunk;
import org.springframework.batch.infrastructure.item.ItemWriter;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.stereotype.Component;
import trucks.AssignmentJob.Assignment;

/** Checks the fencing token in the chunk's transaction, before the first write. */
@Component
@StepScope
class FencedWriter implements ItemWriter<Assignment> {
    private final JdbcTemplate jdbc;
    private final Fence fence;
    private final LocalDate day;
    private final long token;
    private final String site;

    FencedWriter(JdbcTemplate jdbc, Fence fence,
            @Value("#{jobParameters['day']}") LocalDate day,
            @Value("#{jobParameters['token']}") long token,
            @Value("${trucks.site}") String site) {
        this.jdbc = jdbc;
        this.fence = fence;
        this.day = day;
        this.token = token;
        this.site = site;
    }

    @Override
    public void write(Chunk<? extends Assignment> chunk) {
        fence.check(token);
        jdbc.batchUpdate("INSERT INTO assignments (day, truck, state, site) VALUES (?, ?, ?, ?)",
                chunk.getItems().stream()
                        .map(it -> new Object[] {day, it.truck(), it.state(), site})
                        .toList());
    }
}
