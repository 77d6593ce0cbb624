package lockkeeper.spring;

import jakarta.persistence.EntityManagerFactory;
import jakarta.persistence.PersistenceException;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.Collection;
import java.util.Collections;
import java.util.HashMap;
import java.util.Iterator;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.WeakHashMap;
import java.util.function.UnaryOperator;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import org.apache.commons.logging.LogFactory;
import org.hibernate.CacheMode;
import org.hibernate.Hibernate;
import org.hibernate.LockMode;
import org.hibernate.Session;
import org.hibernate.SessionBuilder;
import org.hibernate.collection.spi.PersistentCollection;
import org.hibernate.engine.spi.CollectionEntry;
import org.hibernate.engine.spi.EntityEntry;
import org.hibernate.engine.spi.SessionFactoryImplementor;
import org.hibernate.engine.spi.SessionImplementor;
import org.hibernate.event.spi.EventType;
import org.hibernate.event.spi.InitializeCollectionEventListener;
import org.hibernate.exception.SQLGrammarException;
import org.hibernate.persister.entity.EntityPersister;
import org.hibernate.type.CollectionType;
import org.hibernate.type.ComponentType;
import org.hibernate.type.Type;
import org.springframework.dao.OptimisticLockingFailureException;

/**
 * Copies the attributes that have changed in the database into a Hibernate session's entities. A
 * change that the caller has not yet saved is kept, or reported if it conflicts.
 *
 * <p>{@code Session.refresh} is unsuitable: it discards unsaved changes, and replaces the
 * collections and embedded objects that the caller may still refer to.
 */
final class HibernateContext {
    private static final int BATCH_SIZE = 500;
    /** The collections that had all their elements. A fetch join can select only some. */
    private static final Set<CollectionEntry> COMPLETE =
        Collections.synchronizedSet(Collections.newSetFromMap(new WeakHashMap<>()));

    private final SessionImplementor session;
    private final HibernateValues values;
    private final String method;
    private final List<Cached> deleted = new ArrayList<>();

    /** An entity, the values that were loaded, and the stored values that differ, by index. */
    private record Cached(Object entity, EntityEntry entry, Object[] loaded,
            Map<Integer, Object> newer) {
        EntityPersister persister() {
            return entry.getPersister();
        }

        Type type(int at) {
            return persister().getPropertyTypes()[at];
        }

        /** Omits the attributes that Hibernate adds for composite IDs and back references. */
        IntStream attributes() {
            return IntStream.range(0, loaded.length).filter(at ->
                !persister().getPropertyNames()[at].equals("_identifierMapper")
                    && !persister().getPropertyNames()[at].endsWith("Backref"));
        }
    }

    HibernateContext(Object session, String method) {
        this.session = (SessionImplementor) session;
        this.method = method;
        values = new HibernateValues(this.session);
    }

    static void trackLazyLoads(EntityManagerFactory factory) {
        InitializeCollectionEventListener listener = event -> COMPLETE.add(event.getSession()
            .getPersistenceContextInternal().getCollectionEntry(event.getCollection()));
        try {
            factory.unwrap(SessionFactoryImplementor.class).getEventEngine().getListenerRegistry()
                .getEventListenerGroup(EventType.INIT_COLLECTION).appendListener(listener);
        } catch (PersistenceException error) {
            LogFactory.getLog(WithLock.class).debug("Not a new Hibernate factory", error);
        }
    }

    void refresh() {
        List<Cached> all = new ArrayList<>();
        for (var pair : session.getPersistenceContextInternal().reentrantSafeEntityEntries()) {
            EntityEntry entry = pair.getValue();
            if (entry.isExistsInDatabase() && !entry.getStatus().isDeletedOrGone()) {
                Object[] loaded = Objects.requireNonNullElseGet(entry.getLoadedState(),
                    () -> entry.getPersister().getValues(pair.getKey()));
                all.add(new Cached(pair.getKey(), entry, loaded, new HashMap<>()));
            }
        }
        if (all.isEmpty()) {
            return;
        }
        // Waiting requests may hold all other connections of the pool.
        session.doWork(connection -> compare(all, connection));
        requireDeletedUnchanged();
        all.forEach(this::requireNoConflict);
        all.forEach(this::update);
        deleted.forEach(cached -> session.detach(cached.entity));
        // Detaching cascades.
        all.stream().filter(cached -> !session.contains(cached.entity)).forEach(deleted::add);
    }

    /** Hibernate would ignore a change to an entity that was detached because its row is gone. */
    void requireDeletedUnchanged() {
        for (Cached cached : deleted) {
            if (cached.attributes().anyMatch(at -> isUnsaved(cached, at))) {
                throw conflict(cached, "was changed after another transaction deleted it");
            }
        }
    }

    /** Uses a transaction, which PostgreSQL requires for large objects. */
    private void compare(List<Cached> all, Connection connection) throws SQLException {
        boolean autoCommits = connection.getAutoCommit();
        connection.setAutoCommit(false);
        try {
            for (var list : all.stream().collect(Collectors.groupingBy(Cached::persister))
                    .values()) {
                try {
                    compareOneType(list, connection);
                } catch (SQLGrammarException noTable) {
                    // An entity can be the result type of a native query.
                    connection.rollback();
                }
            }
        } finally {
            connection.setAutoCommit(autoCommits);
        }
    }

    @SuppressWarnings({"deprecation", "removal"}) // Hibernate 6 has no replacement.
    private void compareOneType(List<Cached> list, Connection connection) {
        SessionBuilder options = ((Session) session).sessionWithOptions();
        try (Session fresh = options.connection(connection).openSession()) {
            fresh.setCacheMode(CacheMode.IGNORE);
            fresh.setDefaultReadOnly(true);
            fresh.setFetchBatchSize(BATCH_SIZE);
            Iterator<?> copies = fresh.byMultipleIds(list.get(0).persister().getEntityName())
                .withBatchSize(BATCH_SIZE)
                .multiLoad(list.stream().map(cached -> cached.entry.getId()).toList()).iterator();
            for (Cached cached : list) {
                Object copy = Hibernate.unproxy(copies.next());
                if (copy == null) {
                    deleted.add(cached);
                    continue;
                }
                Object[] stored = cached.persister().getValues(copy);
                cached.attributes()
                    .filter(at -> !values.isSame(cached.type(at), cached.loaded[at], stored[at]))
                    .forEach(at -> cached.newer.put(at, stored[at]));
            }
        }
    }

    private void requireNoConflict(Cached cached) {
        if (cached.attributes().anyMatch(at ->
                (cached.newer.containsKey(at) || hasNewVersion(cached)) && isUnsaved(cached, at))) {
            throw conflict(cached, "has unsaved changes, and has also changed in the database");
        }
        cached.newer.forEach((at, stored) -> {
            if (cached.loaded[at] instanceof PersistentCollection<?> own
                    && stored instanceof Collection<?> elements && !COMPLETE.contains(entryOf(own))
                    && entryOf(own).getLoadedPersister().isLazy()
                    && elements.size() > ((Collection<?>) own).size()
                    && !elements.stream().allMatch(element -> isLoaded(cached, at, element))) {
                throw conflict(cached, "was fetched without some of its current "
                    + cached.persister().getPropertyNames()[at] + ", which may be new or filtered");
            }
        });
    }

    private boolean isLoaded(Cached owner, int at, Object element) {
        return elementType(owner, at).isEntityType()
            && Hibernate.isInitialized(session.getReference(element));
    }

    private void update(Cached cached) {
        cached.newer.forEach((at, stored) -> {
            Object current = cached.persister().getValue(cached.entity, at);
            if (current instanceof PersistentCollection<?> own) {
                replaceElements(own, stored, it -> adopt(elementType(cached, at), it, null));
            } else if (!cached.type(at).isCollectionType()) {
                Object value = adopt(cached.type(at), stored, current);
                cached.persister().setValue(cached.entity, at, value);
                cached.loaded[at] = cached.type(at).deepCopy(value, session.getFactory());
            }
        });
        if (hasNewVersion(cached) && !cached.entry.isReadOnly()) {
            LockMode mode = cached.entry.getLockMode();
            cached.entry.postUpdate(cached.entity, cached.loaded,
                cached.persister().getVersion(cached.entity));
            cached.entry.setLockMode(mode);
        }
    }

    /** Converts a value of the other session, and reuses an embedded object. */
    private Object adopt(Type type, Object stored, Object current) {
        if (stored != null && type.isEntityType()) {
            Object reference = session.getReference(stored);
            return Hibernate.isInitialized(stored) ? Hibernate.unproxy(reference) : reference;
        }
        if (stored == null || !(type instanceof ComponentType parts)
                || stored.getClass().isRecord()) {
            return stored;
        }
        Object target = current != null ? current : stored;
        Object[] fields = parts.getPropertyValues(target);
        for (int at = 0; at < fields.length; at++) {
            Type part = parts.getSubtypes()[at];
            Object value = parts.getPropertyValue(stored, at);
            if (!(part instanceof CollectionType collection)) {
                fields[at] = adopt(part, value, fields[at]);
            } else if (!values.isSame(part, fields[at], value)) {
                replaceElements((PersistentCollection<?>) fields[at], value,
                    it -> adopt(collection.getElementType(session.getFactory()), it, null));
            }
        }
        parts.setPropertyValues(target, fields);
        return target;
    }

    @SuppressWarnings("unchecked")
    private void replaceElements(PersistentCollection<?> own, Object stored,
            UnaryOperator<Object> adopt) {
        if (stored instanceof Map<?, ?> map) {
            ((Map<?, ?>) own).clear();
            map.forEach((key, value) -> ((Map<Object, Object>) own).put(key, adopt.apply(value)));
        } else {
            ((Collection<?>) own).clear();
            ((Collection<Object>) own)
                .addAll(((Collection<?>) stored).stream().map(adopt).toList());
        }
        try {
            entryOf(own).postInitialize(own, session);
        } catch (NoSuchMethodError olderHibernate) {
            new Foreign(entryOf(own)).call("postInitialize", own);
        }
        own.clearDirty();
    }

    private boolean isUnsaved(Cached cached, int at) {
        Object current = cached.persister().getValue(cached.entity, at);
        return cached.loaded[at] instanceof PersistentCollection<?> own
            && (current != own || own.hasQueuedOperations())
            || !values.isSame(cached.type(at), cached.loaded[at], current);
    }

    private boolean hasNewVersion(Cached cached) {
        return cached.persister().isVersioned() && cached.newer
            .containsKey(cached.persister().getVersionMapping().getVersionAttribute()
                .getStateArrayPosition());
    }

    private Type elementType(Cached cached, int at) {
        return ((CollectionType) cached.type(at)).getElementType(session.getFactory());
    }

    private CollectionEntry entryOf(PersistentCollection<?> collection) {
        return session.getPersistenceContextInternal().getCollectionEntry(collection);
    }

    private RuntimeException conflict(Cached cached, String problem) {
        return new OptimisticLockingFailureException(cached.persister().getEntityName() + " "
            + cached.entry.getId() + " " + problem + ". Load and change it inside " + method
            + ", or set spring.jpa.open-in-view=false");
    }
}
