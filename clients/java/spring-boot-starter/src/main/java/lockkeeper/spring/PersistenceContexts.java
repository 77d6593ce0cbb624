package lockkeeper.spring;

import java.lang.reflect.Method;
import java.util.List;
import java.util.concurrent.atomic.AtomicBoolean;
import org.apache.commons.logging.LogFactory;
import org.springframework.orm.jpa.EntityManagerHolder;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.ClassUtils;

/**
 * Makes JPA reads under a lock see the previous holder's commit. With open-in-view, the thread's
 * persistence context is older than the lock, and returns the entities that it has cached.
 */
final class PersistenceContexts {
    private static final Foreign HOLDER =
        Foreign.type("org.springframework.orm.jpa.EntityManagerHolder");
    private static final Foreign SESSION = Foreign.type("org.hibernate.Session");
    private static final AtomicBoolean HAS_WARNED = new AtomicBoolean();

    private PersistenceContexts() { }

    /** Call this after acquiring a lock. An outer transaction's context is not the method's. */
    static void refresh(Method method) {
        if (HOLDER.isNull() || Transactions.isActive()) {
            return;
        }
        for (Object resource
                : List.copyOf(TransactionSynchronizationManager.getResourceMap().values())) {
            if (!HOLDER.isTypeOf(resource)) {
                continue;
            }
            Object context = ((EntityManagerHolder) resource).getEntityManager().getDelegate();
            if (SESSION.isTypeOf(context)) {
                HibernateContext.refresh(context, ClassUtils.getQualifiedMethodName(method));
            } else if (!HAS_WARNED.getAndSet(true)) {
                LogFactory.getLog(WithLock.class).warn("Locked methods can read outdated entities, "
                    + "because only Hibernate's are refreshed. Set spring.jpa.open-in-view=false");
            }
        }
    }
}
