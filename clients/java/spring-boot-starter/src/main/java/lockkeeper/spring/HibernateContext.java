package lockkeeper.spring;

import java.util.ArrayList;
import java.util.BitSet;
import java.util.Collection;
import java.util.Iterator;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import org.hibernate.CacheMode;
import org.hibernate.Hibernate;
import org.hibernate.Session;
import org.hibernate.bytecode.enhance.spi.LazyPropertyInitializer;
import org.hibernate.collection.spi.PersistentCollection;
import org.hibernate.engine.spi.EntityEntry;
import org.hibernate.engine.spi.SessionImplementor;
import org.hibernate.metamodel.mapping.JdbcMapping;
import org.hibernate.persister.entity.EntityPersister;
import org.hibernate.type.CollectionType;
import org.hibernate.type.ComponentType;
import org.hibernate.type.Type;
import org.springframework.dao.OptimisticLockingFailureException;

/**
 * Refreshes the entities of a Hibernate session whose rows have changed. They stay managed, so the
 * caller's references and lazy associations keep working. A change that the caller has not yet
 * saved is kept, or reported if it conflicts with the database.
 */
final class HibernateContext {
    private static final int BATCH_SIZE = 500;

    private final SessionImplementor session;
    private final String method;

    /** An entity with the values that were loaded, and those that it has now. */
    private record Cached(Object entity, Object id, EntityPersister persister, Object[] loaded,
            Object[] current, BitSet unsaved, BitSet outdated) { }

    private HibernateContext(SessionImplementor session, String method) {
        this.session = session;
        this.method = method;
    }

    static void refresh(Object session, String method) {
        new HibernateContext((SessionImplementor) session, method).refresh();
    }

    private void refresh() {
        List<Cached> all = new ArrayList<>();
        for (var entry : session.getPersistenceContextInternal().reentrantSafeEntityEntries()) {
            EntityEntry state = entry.getValue();
            if (state.isExistsInDatabase() && !state.getStatus().isDeletedOrGone()) {
                all.add(describe(entry.getKey(), state));
            }
        }
        if (all.isEmpty()) {
            return;
        }
        List<Cached> deleted = compareWithDatabase(all);
        all.stream().filter(this::conflicts).forEach(this::reject);
        deleted.forEach(cached -> session.detach(cached.entity));
        for (Cached cached : all) {
            if (!cached.outdated.isEmpty() && session.contains(cached.entity)) {
                session.refresh(cached.entity);
            }
        }
        // A refresh also cascades to entities that were up to date.
        all.forEach(this::restoreUnsaved);
    }

    private Cached describe(Object entity, EntityEntry entry) {
        EntityPersister persister = entry.getPersister();
        Object[] current = persister.getValues(entity);
        Object[] loaded = Objects.requireNonNullElse(entry.getLoadedState(), current).clone();
        BitSet unsaved = new BitSet();
        for (int at = 0; at < current.length; at++) {
            Type type = persister.getPropertyTypes()[at];
            unsaved.set(at, loaded[at] instanceof PersistentCollection<?> collection
                ? current[at] != collection || collection.isDirty()
                    || !isSame(type, collection, collection)
                : !isSame(type, loaded[at], current[at]));
        }
        return new Cached(entity, entry.getId(), persister, loaded, current, unsaved, new BitSet());
    }

    /**
     * Marks the outdated properties, and returns the entities whose rows are gone. The second
     * session shares the connection, because waiting requests may hold the rest of the pool.
     */
    @SuppressWarnings({"deprecation", "removal"}) // Hibernate 6 has no replacement.
    private List<Cached> compareWithDatabase(List<Cached> all) {
        List<Cached> deleted = new ArrayList<>();
        try (Session fresh = ((Session) session).sessionWithOptions().connection().openSession()) {
            fresh.setCacheMode(CacheMode.IGNORE);
            fresh.setDefaultReadOnly(true);
            fresh.setFetchBatchSize(BATCH_SIZE);
            all.stream().collect(Collectors.groupingBy(Cached::persister)).forEach((type, list) -> {
                Iterator<?> copies = fresh.byMultipleIds(type.getEntityName())
                    .withBatchSize(BATCH_SIZE).multiLoad(list.stream().map(Cached::id).toList())
                    .iterator();
                for (Cached cached : list) {
                    Object copy = Hibernate.unproxy(copies.next());
                    Object[] stored = copy == null ? null : type.getValues(copy);
                    for (int at = 0; at < cached.loaded.length; at++) {
                        cached.outdated.set(at, stored == null
                            || !isSame(type.getPropertyTypes()[at], cached.loaded[at], stored[at]));
                    }
                    if (copy == null) {
                        deleted.add(cached);
                    }
                }
            });
        }
        return deleted;
    }

    private boolean conflicts(Cached cached) {
        Type[] types = cached.persister.getPropertyTypes();
        return !cached.outdated.isEmpty() && cached.unsaved.stream().anyMatch(
            at -> cached.outdated.get(at) || types[at].isCollectionType()
                || cached.persister.isVersioned());
    }

    private void restoreUnsaved(Cached cached) {
        cached.unsaved.stream().forEach(at -> {
            boolean isReplaced = cached.persister.getValue(cached.entity, at) != cached.current[at];
            if (!session.contains(cached.entity)
                    || isReplaced && cached.persister.getPropertyTypes()[at].isCollectionType()) {
                reject(cached);
            }
            cached.persister.setValue(cached.entity, at, cached.current[at]);
        });
    }

    private void reject(Cached cached) {
        throw new OptimisticLockingFailureException(method + " was not called: the caller has "
            + "unsaved changes to " + cached.persister.getEntityName() + " " + cached.id
            + ", whose data has changed since it was read. Change the entity inside the method");
    }

    /** Compares a loaded value with another. A value that was never loaded cannot be outdated. */
    private boolean isSame(Type type, Object loaded, Object other) {
        if (loaded instanceof PersistentCollection<?> collection) {
            return !collection.wasInitialized()
                || hasSameElements((CollectionType) type, collection, other);
        }
        if (loaded == other || loaded == LazyPropertyInitializer.UNFETCHED_PROPERTY) {
            return true;
        }
        if (loaded == null || other == null
                || other == LazyPropertyInitializer.UNFETCHED_PROPERTY) {
            return false;
        }
        if (type instanceof ComponentType parts) {
            return IntStream.range(0, parts.getSubtypes().length).allMatch(
                at -> isSame(parts.getSubtypes()[at], parts.getPropertyValue(loaded, at),
                    parts.getPropertyValue(other, at)));
        }
        // The class of a converted attribute may lack equals().
        return type.isEqual(loaded, other, session.getFactory())
            || type instanceof JdbcMapping column && Objects.deepEquals(
                column.convertToRelationalValue(loaded), column.convertToRelationalValue(other));
    }

    private boolean hasSameElements(CollectionType type, PersistentCollection<?> loaded,
            Object other) {
        Type element = type.getElementType(session.getFactory());
        Object snapshot = Objects.requireNonNullElse(loaded.getStoredSnapshot(), loaded);
        if (snapshot instanceof Map<?, ?> before && other instanceof Map<?, ?> after) {
            return before.size() == after.size() && before.entrySet().stream()
                .allMatch(entry -> isSame(element, entry.getValue(), after.get(entry.getKey())));
        }
        Collection<?> before =
            snapshot instanceof Map<?, ?> map ? map.values() : (Collection<?>) snapshot;
        if (!(other instanceof Collection<?> after) || before.size() != after.size()) {
            return false;
        }
        Iterator<?> inOrder = after.iterator();
        return before.stream().allMatch(value -> isSame(element, value, inOrder.next())
            || after instanceof Set<?>
                && after.stream().anyMatch(any -> isSame(element, value, any)));
    }
}
