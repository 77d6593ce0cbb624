package lockkeeper.spring.jpa;

import jakarta.persistence.EntityManager;
import jakarta.persistence.EntityNotFoundException;
import java.util.Arrays;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.stream.Stream;
import lockkeeper.spring.Entities;
import org.hibernate.Session;
import org.hibernate.UnresolvableObjectException;
import org.hibernate.engine.spi.EntityKey;
import org.springframework.dao.OptimisticLockingFailureException;

/** Refreshes or detaches the entities of a Hibernate session. */
final class LoadedEntities {
    private LoadedEntities() { }

    static void apply(EntityManager manager, Entities choice, String method, Object[] arguments) {
        Session session = manager.unwrap(Session.class);
        if (session.isDirty()) {
            throw new IllegalStateException("the request has unsaved changes, which entities = "
                + choice + " would discard. Save them first, or make them inside " + method);
        }
        if (choice == Entities.REFRESH) {
            refresh(session, method);
        } else if (hasEntity(manager, arguments)) {
            throw new IllegalArgumentException(method + " has an entity argument, whose changes "
                + "would be lost with entities = DETACH. Pass its ID, or use REFRESH");
        } else {
            session.clear();
        }
    }

    /** Uses a transaction, which PostgreSQL requires for large objects. */
    private static void refresh(Session session, String method) {
        List<?> keys = List.copyOf((Collection<?>) session.getStatistics().getEntityKeys());
        if (keys.isEmpty()) {
            return;
        }
        session.getTransaction().begin();
        try {
            keys.stream().map(EntityKey.class::cast)
                .map(key -> session.getReference(key.getEntityName(), key.getIdentifier()))
                .toList().forEach(session::refresh);
            session.getTransaction().commit();
        } catch (EntityNotFoundException | UnresolvableObjectException deleted) {
            throw new OptimisticLockingFailureException("an entity of the request was deleted "
                + "before " + method + " acquired its lock. Load it inside that method", deleted);
        } finally {
            if (session.getTransaction().isActive()) {
                session.getTransaction().rollback();
            }
        }
    }

    private static boolean hasEntity(EntityManager manager, Object value) {
        Stream<?> elements = value instanceof Object[] array ? Arrays.stream(array)
            : value instanceof Collection<?> collection ? collection.stream()
            : value instanceof Map<?, ?> map ? Stream.of(map.keySet(), map.values())
            : value instanceof Optional<?> optional ? optional.stream() : null;
        return elements != null ? elements.anyMatch(element -> hasEntity(manager, element))
            : manager.getMetamodel().getEntities().stream()
                .anyMatch(type -> type.getJavaType().isInstance(value));
    }
}
