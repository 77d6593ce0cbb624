package lockkeeper.spring;

import java.lang.reflect.Method;
import lockkeeper.spring.support.Frame;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.transaction.ConfigurableTransactionManager;
import org.springframework.transaction.TransactionExecution;
import org.springframework.transaction.TransactionExecutionListener;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.support.ResourceHolderSupport;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.ClassUtils;

/** Keeps the commits of annotated methods inside their locks, if spring-tx is present. */
record Transactions(boolean allowsOuter) {
    private static final boolean IS_PRESENT = ClassUtils.isPresent(
        "org.springframework.transaction.TransactionManager", Transactions.class.getClassLoader());

    /** Rejects a call whose writes would commit after its lock has been released. */
    void requireNone(Method method) {
        if (IS_PRESENT && !allowsOuter && Present.wouldJoin(method)) {
            throw new IllegalStateException(ClassUtils.getQualifiedMethodName(method)
                + " was called inside a transaction or its listener, so its writes would commit "
                + "after the lock is released. Call it outside the transaction, use REQUIRES_NEW, "
                + "or lock the outer method. In @Transactional tests, set "
                + "lockkeeper.allow-outer-transaction=true");
        }
    }

    /** Makes a transaction roll back if the lock is lost before its commit. */
    static void checkBeforeCommits(ListableBeanFactory beans) {
        if (IS_PRESENT) {
            Present.register(beans);
        }
    }

    private static final class Present implements TransactionExecutionListener {
        static void register(ListableBeanFactory beans) {
            beans.getBeansOfType(ConfigurableTransactionManager.class).values()
                .forEach(manager -> manager.addListener(new Present()));
        }

        static boolean wouldJoin(Method method) {
            Transactional own =
                AnnotatedElementUtils.findMergedAnnotation(method, Transactional.class);
            if (own == null) {
                own = AnnotatedElementUtils.findMergedAnnotation(method.getDeclaringClass(),
                    Transactional.class);
            }
            boolean suspends = own != null && (own.propagation() == Propagation.REQUIRES_NEW
                || own.propagation() == Propagation.NOT_SUPPORTED);
            return !suspends && (TransactionSynchronizationManager.isSynchronizationActive()
                ? TransactionSynchronizationManager.isActualTransactionActive()
                : hasTransactionalResource());
        }

        /**
         * The listeners of a completed transaction run without synchronization, but still use its
         * connection. Their writes commit only when Spring restores auto-commit.
         */
        private static boolean hasTransactionalResource() {
            return TransactionSynchronizationManager.getResourceMap().values().stream()
                .anyMatch(resource -> resource instanceof ResourceHolderSupport holder
                    && holder.isSynchronizedWithTransaction());
        }

        @Override
        public void beforeCommit(TransactionExecution transaction) {
            Frame.checkCurrent();
        }
    }
}
