package lockkeeper.spring.jpa;

import jakarta.persistence.EntityManager;
import jakarta.persistence.EntityNotFoundException;
import jakarta.persistence.metamodel.Type;
import java.util.Arrays;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.function.Supplier;
import java.util.stream.Stream;
import lockkeeper.spring.Entities;
import org.hibernate.Hibernate;
import org.hibernate.Session;
import org.hibernate.UnresolvableObjectException;
import org.hibernate.collection.spi.PersistentCollection;
import org.hibernate.engine.spi.EntityKey;
import org.springframework.dao.OptimisticLockingFailureException;

/** Refreshes or detaches the entities of a Hibernate session. */
final class LoadedEntities {
    private LoadedEntities() { }

    static void apply(EntityManager manager, Entities choice, String method, Object[] arguments) {
        Session session = manager.unwrap(Session.class);
        if (session.isDirty()) {
            throw new IllegalStateException("the request has unsaved changes, which entities = "
                + choice + " would discard. Save them first, or make them inside " + method + ". "
                + "A converted attribute whose type lacks equals() always counts as changed");
        }
        List<EntityKey> keys = ((Collection<?>) session.getStatistics().getEntityKeys()).stream()
            .map(EntityKey.class::cast).toList();
        for (Object argument : flatten(arguments).toList()) {
            if (isPartOfEntity(session, keys, argument) || choice == Entities.DETACH
                    && isA(session.getMetamodel().getEntities(), argument)) {
                throw new IllegalArgumentException(method + " has an argument that entities = "
                    + choice + " would disconnect from the database: "
                    + argument.getClass().getName() + ". Pass its ID or a copy"
                    + (choice == Entities.REFRESH ? ", or the entity that it belongs to" : ""));
            }
        }
        if (choice == Entities.DETACH) {
            session.clear();
        } else if (!keys.isEmpty()) {
            refresh(session, keys, method);
        }
    }

    /** Uses a transaction, which PostgreSQL requires for large objects. */
    private static void refresh(Session session, List<EntityKey> keys, String method) {
        session.getTransaction().begin();
        try {
            keys.stream().map(key -> entityOf(session, key)).toList().forEach(session::refresh);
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

    /** A refresh replaces collections and embedded objects. A record cannot be changed. */
    private static boolean isPartOfEntity(Session session, List<EntityKey> keys, Object value) {
        return value instanceof PersistentCollection<?> || !(value instanceof Record)
            && isA(session.getMetamodel().getEmbeddables(), value) && keys.stream()
                .flatMap(key -> Stream.of(key.getPersister().getValues(entityOf(session, key))))
                .anyMatch(attribute -> attribute == value);
    }

    private static Object entityOf(Session session, EntityKey key) {
        return Hibernate.unproxy(session.getReference(key.getEntityName(), key.getIdentifier()));
    }

    private static boolean isA(Collection<? extends Type<?>> types, Object value) {
        return types.stream().anyMatch(type -> type.getJavaType().isInstance(value));
    }

    /** Spring Data's pages supply a stream. Any other iterable might be consumed. */
    private static Stream<?> flatten(Object value) {
        Stream<?> elements = value instanceof PersistentCollection<?> ? null
            : value instanceof Object[] array ? Arrays.stream(array)
            : value instanceof Collection<?> collection ? collection.stream()
            : value instanceof Map<?, ?> map ? Stream.of(map.keySet(), map.values())
            : value instanceof Optional<?> optional ? optional.stream()
            : value instanceof Iterable<?> && value instanceof Supplier<?> page
                && page.get() instanceof Stream<?> stream ? stream : null;
        return elements == null ? Stream.ofNullable(value)
            : elements.flatMap(LoadedEntities::flatten);
    }
}
