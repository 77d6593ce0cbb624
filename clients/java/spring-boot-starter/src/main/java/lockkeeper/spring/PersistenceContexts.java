package lockkeeper.spring;

import jakarta.persistence.EntityManagerFactory;
import java.lang.reflect.Method;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.atomic.AtomicBoolean;
import org.apache.commons.logging.LogFactory;
import org.springframework.beans.factory.ListableBeanFactory;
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
    private static final ThreadLocal<List<Runnable>> CHECKS = ThreadLocal.withInitial(List::of);

    private PersistenceContexts() { }

    static void prepare(ListableBeanFactory beans) {
        if (!HOLDER.isNull() && !SESSION.isNull()) {
            beans.getBeansOfType(EntityManagerFactory.class).values()
                .forEach(HibernateContext::trackLazyLoads);
        }
    }

    /** Runs work under a new lock. An outer transaction's context is not the method's. */
    static Object refreshFor(Method method, Callable<Object> work) throws Exception {
        if (HOLDER.isNull() || Transactions.isActive()) {
            return work.call();
        }
        List<Runnable> outer = CHECKS.get();
        CHECKS.set(new ArrayList<>(outer));
        try {
            refresh(method);
            return work.call();
        } finally {
            CHECKS.set(outer);
        }
    }

    /** Throws if a commit would omit a change. */
    static void checkBeforeCommit() {
        CHECKS.get().forEach(Runnable::run);
    }

    private static void refresh(Method method) {
        for (Object resource
                : List.copyOf(TransactionSynchronizationManager.getResourceMap().values())) {
            if (!HOLDER.isTypeOf(resource)) {
                continue;
            }
            Object context = ((EntityManagerHolder) resource).getEntityManager().getDelegate();
            if (SESSION.isTypeOf(context)) {
                var cached =
                    new HibernateContext(context, ClassUtils.getQualifiedMethodName(method));
                cached.refresh();
                CHECKS.get().add(cached::requireDeletedUnchanged);
            } else if (!HAS_WARNED.getAndSet(true)) {
                LogFactory.getLog(WithLock.class).warn("Locked methods can read outdated entities, "
                    + "because only Hibernate's are refreshed. Set spring.jpa.open-in-view=false");
            }
        }
    }
}
