package lockkeeper.spring.batch;

import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import javax.sql.DataSource;
import lockkeeper.spring.support.Run;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.transaction.NoTransactionException;
import org.springframework.transaction.TransactionExecution;
import org.springframework.transaction.TransactionExecutionListener;
import org.springframework.transaction.interceptor.TransactionAspectSupport;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.ClassUtils;

/**
 * Tracks the transactions of live executions. On PostgreSQL, each one carries its attempt's name in
 * {@code application_name}, so that a successor can abort it instead of waiting for its row locks.
 * An idle timeout would also abort the slow chunks of a healthy holder.
 */
final class BatchTransactions implements TransactionExecutionListener {
    private static final boolean HAS_JDBC =
        ClassUtils.isPresent("org.springframework.jdbc.datasource.ConnectionHolder",
            BatchTransactions.class.getClassLoader());

    @Override
    public void afterBegin(TransactionExecution transaction, Throwable failure) {
        LiveExecution execution = LiveExecution.current();
        if (execution == null || failure != null
                || !TransactionSynchronizationManager.isSynchronizationActive()) {
            return;
        }
        execution.countTransactions(1);
        TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
            @Override
            public void afterCompletion(int status) {
                execution.countTransactions(-1);
            }
        });
        for (Object resource : TransactionSynchronizationManager.getResourceMap().values()) {
            try {
                if (HAS_JDBC && resource instanceof ConnectionHolder holder) {
                    name(holder.getConnection(), execution.frame().run());
                }
            } catch (SQLException | RuntimeException error) {
                // Spring would not clean up after an exception here. The next statement fails.
                BatchRun.LOG.debug("Cannot name a Batch transaction", error);
            }
        }
    }

    /** Returns whether the repository call in progress has joined its caller's transaction. */
    static boolean hasJoined() {
        try {
            return !TransactionAspectSupport.currentTransactionStatus().isNewTransaction();
        } catch (NoTransactionException notTransactional) {
            return false;
        }
    }

    /** Aborts only named attempts, so a caller that was paused cannot abort its successor. */
    static void abortEarlier(Run run, BeanFactory beans) {
        Object[] names =
            run.lease().earlierAttempts().stream().map(token -> nameOf(run, token)).toArray();
        for (DataSource source : beans.getBeanProvider(DataSource.class)) {
            try (Connection connection = source.getConnection()) {
                if (isPostgres(connection)) {
                    end(connection, names);
                }
            } catch (SQLException | RuntimeException error) {
                BatchRun.LOG.warn("Cannot abort the earlier transactions of " + run.key() + ". If "
                    + "the instances use different roles, grant them pg_signal_backend", error);
            }
        }
    }

    private static void name(Connection connection, Run run) throws SQLException {
        if (isPostgres(connection) && !connection.getAutoCommit()) {
            try (Statement statement = connection.createStatement()) {
                statement.execute(
                    "SET LOCAL application_name = '" + nameOf(run, run.lease().token()) + "'");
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

    private static String nameOf(Run run, long token) {
        return "lockkeeper " + Integer.toHexString(run.key().hashCode()) + " " + token;
    }

    private static boolean isPostgres(Connection connection) throws SQLException {
        return connection.getMetaData().getDatabaseProductName().equals("PostgreSQL");
    }
}
