package lockkeeper.spring;

import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.time.temporal.Temporal;
import java.util.Collection;
import java.util.Iterator;
import java.util.Map;
import java.util.Objects;
import java.util.stream.IntStream;
import org.hibernate.bytecode.enhance.spi.LazyPropertyInitializer;
import org.hibernate.collection.spi.PersistentCollection;
import org.hibernate.engine.spi.SessionImplementor;
import org.hibernate.metamodel.mapping.JdbcMapping;
import org.hibernate.type.CollectionType;
import org.hibernate.type.ComponentType;
import org.hibernate.type.ListType;
import org.hibernate.type.Type;

/** Compares the attribute values of a session's entities with those of another session. */
record HibernateValues(SessionImplementor session) {
    private static final Duration MICROSECOND = ChronoUnit.MICROS.getDuration();

    /** Compares a loaded value with another. A value that was never loaded cannot be outdated. */
    boolean isSame(Type type, Object loaded, Object other) {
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
        // The database rounds the nanoseconds of a time that this session has stored.
        if (loaded instanceof Temporal time && time.isSupported(ChronoUnit.NANOS)) {
            return Duration.between(time, (Temporal) other).abs().compareTo(MICROSECOND) < 0;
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
            || !(type instanceof ListType)
                && after.stream().anyMatch(any -> isSame(element, value, any)));
    }
}
