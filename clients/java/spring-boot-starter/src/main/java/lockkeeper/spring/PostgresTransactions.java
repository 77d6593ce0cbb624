package lockkeeper.spring;

import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import javax.sql.DataSource;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;
import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Lets an attempt abort the open Batch transactions of its predecessors, whose row locks would
 * block it. Each transaction carries its attempt's name in {@code application_name}. An idle
 * timeout would also abort the slow chunks of a healthy holder.
 */
final class PostgresTransactions {
    private static final Log LOG = LogFactory.getLog(RunOnce.class);
    private static final Foreign CONNECTION_HOLDER =
        Foreign.type("org.springframework.jdbc.datasource.ConnectionHolder");

    private PostgresTransactions() { }

    /** Names the transaction that the current thread has just begun. */
    static void name(JobRun run) {
        for (Object resource : TransactionSynchronizationManager.getResourceMap().values()) {
            try {
                if (CONNECTION_HOLDER.isTypeOf(resource)) {
                    name(((ConnectionHolder) resource).getConnection(), run);
                }
            } catch (SQLException | RuntimeException error) {
                // Spring would not clean up after an exception here. The next statement fails.
                LOG.debug("Cannot name a transaction of " + run.job.name(), error);
            }
        }
    }

    /** Aborts only named attempts, so a caller that was paused cannot abort its successor. */
    static void endEarlier(JobRun run) {
        Object[] names =
            run.lease.earlierAttempts().stream().map(token -> nameOf(run, token)).toArray();
        for (DataSource source : run.instance.context.getBeanProvider(DataSource.class)) {
            try (Connection connection = source.getConnection()) {
                if (isPostgres(connection)) {
                    end(connection, names);
                }
            } catch (SQLException | RuntimeException error) {
                LOG.warn("Cannot abort the earlier transactions of " + run.job.name() + ". If the "
                    + "instances use different roles, grant them pg_signal_backend", error);
            }
        }
    }

    private static void name(Connection connection, JobRun run) throws SQLException {
        if (isPostgres(connection) && !connection.getAutoCommit()) {
            try (Statement statement = connection.createStatement()) {
                statement.execute(
                    "SET LOCAL application_name = '" + nameOf(run, run.lease.token()) + "'");
            }
        }
    }

    private static void end(Connection connection, Object[] names) throws SQLException {
        try (var statement = connection.prepareStatement("SELECT pg_terminate_backend(pid) "
                + "FROM pg_stat_activity WHERE application_name = ANY (?)")) {
            statement.setArray(1, connection.createArrayOf("text", names));
            statement.execute();
        }
    }

    private static String nameOf(JobRun run, long token) {
        return "lockkeeper " + Integer.toHexString(run.job.name().hashCode()) + " " + token;
    }

    private static boolean isPostgres(Connection connection) throws SQLException {
        return connection.getMetaData().getDatabaseProductName().equals("PostgreSQL");
    }
}
