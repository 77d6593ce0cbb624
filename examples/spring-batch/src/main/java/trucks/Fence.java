package trucks;

import java.time.Duration;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.stereotype.Component;

/** Calls the function that {@code lockkeeper fence postgres} installs. */
@Component
class Fence {
    private final JdbcClient jdbc;
    private final Duration idleTimeout;

    Fence(JdbcClient jdbc, @Value("${trucks.fenced-idle-timeout}") Duration idleTimeout) {
        this.jdbc = jdbc;
        this.idleTimeout = idleTimeout;
    }

    /**
     * Aborts the current transaction with SQLSTATE LK001 if a newer fencing token has been
     * committed. Outside a transaction, commits this token immediately.
     *
     * <p>A newer token waits for transactions that have passed the fence. The timeout makes
     * PostgreSQL abort such a transaction if its site freezes before the commit.
     */
    void check(long token) {
        jdbc.sql("""
                SELECT set_config('idle_in_transaction_session_timeout', ?, true),
                       lockkeeper_fence('assignments', ?)""")
                .params(Long.toString(idleTimeout.toMillis()), token)
                .query().singleRow();
    }
}
