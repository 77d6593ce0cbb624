package lockkeeper.spring;

import java.lang.reflect.Method;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.ClassUtils;

/** Detects a transaction that would commit after the lock has been released. */
final class Transactions {
    private static final boolean IS_PRESENT = ClassUtils.isPresent(
        "org.springframework.transaction.support.TransactionSynchronizationManager",
        Transactions.class.getClassLoader());

    private Transactions() { }

    static void requireNone(Method method) {
        if (IS_PRESENT && TransactionSynchronizationManager.isActualTransactionActive()) {
            throw new IllegalStateException(ClassUtils.getQualifiedMethodName(method)
                + " was called inside a transaction, which would commit after the lock is "
                + "released. Call it outside the transaction, or lock the outer method");
        }
    }
}
