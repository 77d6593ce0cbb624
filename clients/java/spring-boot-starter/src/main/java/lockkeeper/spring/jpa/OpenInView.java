package lockkeeper.spring.jpa;

import java.lang.reflect.Method;
import java.util.List;
import java.util.stream.Stream;
import lockkeeper.spring.Entities;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.orm.jpa.EntityManagerHolder;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.ClassUtils;

/** Applies {@link Entities} to the persistence contexts that are older than a method's lock. */
public final class OpenInView {
    private static final ClassLoader LOADER = OpenInView.class.getClassLoader();
    private static final String ORM = "org.springframework.orm.jpa.";
    private static final boolean HAS_JPA =
        ClassUtils.isPresent(ORM + "EntityManagerHolder", LOADER);
    private static final boolean HAS_HIBERNATE =
        ClassUtils.isPresent("org.hibernate.Session", LOADER);

    private OpenInView() { }

    /** Returns whether each request has a persistence context. */
    public static boolean isEnabled(ListableBeanFactory beans) {
        return Stream.of("Interceptor", "Filter")
            .map(kind -> ORM + "support.OpenEntityManagerInView" + kind)
            .filter(name -> ClassUtils.isPresent(name, LOADER))
            .anyMatch(name -> beans.getBeanNamesForType(ClassUtils.resolveClassName(name, LOADER),
                true, false).length > 0);
    }

    /** Returns the error message for a method without a declaration. */
    public static String undeclared(Method method) {
        return ClassUtils.getQualifiedMethodName(method) + " could use JPA entities that were "
            + "loaded before its lock, as with open-in-view. Set lockkeeper.entities=refresh to "
            + "read them again, detach to clear them, or keep if no locked method uses them. "
            + "@WithLock(entities = ...) decides for one method";
    }

    /** Call this under a new lock. The context of an outer transaction is not the method's. */
    public static void apply(Entities choice, Method method, Object[] arguments) {
        if (!HAS_JPA || choice == Entities.KEEP
                || TransactionSynchronizationManager.isActualTransactionActive()) {
            return;
        }
        for (Object resource
                : List.copyOf(TransactionSynchronizationManager.getResourceMap().values())) {
            if (!(resource instanceof EntityManagerHolder holder)) {
                continue;
            }
            if (choice == Entities.UNDECLARED) {
                throw new IllegalStateException(undeclared(method));
            }
            if (!HAS_HIBERNATE) {
                throw new IllegalStateException("only Hibernate supports entities = " + choice
                    + "; set spring.jpa.open-in-view=false, and load the entities under the lock");
            }
            LoadedEntities.apply(holder.getEntityManager(), choice,
                ClassUtils.getQualifiedMethodName(method), arguments);
        }
    }
}
