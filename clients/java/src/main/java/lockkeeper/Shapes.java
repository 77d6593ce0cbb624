package lockkeeper;

import java.lang.reflect.Type;
import java.util.Collection;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;

/** Describes how one mapper treats types, in terms that suit both versions of Jackson. */
interface Shapes {
    /**
     * A class that the mapper encodes property by property.
     *
     * @param written the properties that the mapper writes, including a {@code @JsonAnyGetter}
     * @param reader null if the value is not read back, or if a custom deserializer reads it
     * @param ignored the properties that the application has excluded
     * @param parts the types of the nested values
     */
    record Bean(List<Property> written, Reader reader, Set<String> ignored, List<Part> parts) {
        List<Property> preserved() {
            return written.stream().filter(it -> reader == null || reader.restores(it)).toList();
        }
    }

    /**
     * A property of a bean.
     *
     * @param jsonName null for a {@code @JsonAnyGetter}
     * @param javaName the name before any renaming
     * @param field the name of the field that the mapper has linked to the property, or null
     */
    record Property(String jsonName, String javaName, String field, Class<?> type) {
        static Property anyGetter(String member) {
            return new Property(null, member.replaceFirst("^get(?=\\p{Lu})", ""), null, Map.class);
        }
    }

    /** {@code fillsGetters} is whether the mapper adds to the containers that getters return. */
    record Reader(boolean canInstantiate, List<String> settable, boolean fillsGetters) {
        boolean restores(Property property) {
            boolean isContainer = Collection.class.isAssignableFrom(property.type())
                || Map.class.isAssignableFrom(property.type());
            return property.jsonName() == null || canInstantiate
                && (settable.contains(property.jsonName()) || fillsGetters && isContainer);
        }
    }

    record Part(Type type, boolean hasSerializer) { }

    Class<?> classOf(Type type);

    /** Returns the element type of a container, and otherwise null. */
    Type contentOf(Type type);

    /**
     * Returns null if the type has another encoding, or is invalid. The mapper reports the latter
     * when it meets such a value.
     */
    Bean beanOf(Type type);

    /** Whether the type is abstract, and the mapper knows no class to read. */
    boolean lacksDeserializer(Type type);

    /** Whether the type or its elements {@linkplain #lacksDeserializer lack a deserializer}. */
    default boolean isUnreadable(Type type) {
        Type element = type;
        // A container class can be its own element.
        Set<Type> containers = new HashSet<>();
        while (contentOf(element) != null && containers.add(element)) {
            element = contentOf(element);
        }
        return lacksDeserializer(element);
    }
}
