package lockkeeper;

import com.fasterxml.jackson.annotation.JacksonInject;
import com.fasterxml.jackson.annotation.JsonAnyGetter;
import com.fasterxml.jackson.annotation.JsonBackReference;
import com.fasterxml.jackson.annotation.JsonIgnore;
import com.fasterxml.jackson.annotation.JsonIgnoreProperties;
import com.fasterxml.jackson.annotation.JsonIgnoreType;
import com.fasterxml.jackson.annotation.JsonIncludeProperties;
import com.fasterxml.jackson.annotation.JsonSubTypes;
import java.io.Serializable;
import java.lang.annotation.Annotation;
import java.lang.invoke.MethodType;
import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.lang.reflect.Type;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.function.Predicate;
import java.util.stream.Stream;

/** Finds the fields of a type and of its parts that a mapper would silently omit. */
final class DroppedFields {
    /** Ends the search in a type such as {@code Node<T>} that contains a {@code Node<List<T>>}. */
    private static final int VARIANTS_MAX = 32;
    private static final List<Class<? extends Annotation>> DECLARATIONS = List.of(JsonIgnore.class,
        JsonBackReference.class, JacksonInject.class, JsonAnyGetter.class);
    /** The mapper chooses the class of such a value from its JSON. */
    private static final Set<Class<?>> UNTYPED =
        Set.of(Object.class, Number.class, Serializable.class);

    /** Describes how one mapper treats types. */
    interface Shapes {
        Shape describe(Type type);

        /** Whether the type or its elements are abstract, and the mapper knows no class to read. */
        boolean isUnreadable(Type type);
    }

    /**
     * How a mapper treats a type.
     *
     * @param classes the type's class, and those of its properties with a custom serializer
     * @param bean the class if it is encoded property by property, and otherwise null
     * @param properties the properties that the encoding preserves
     * @param ignored the properties that the application has excluded
     * @param parts the types of the nested values that have no custom serializer
     */
    record Shape(List<Class<?>> classes, Class<?> bean, List<Property> properties,
            Set<String> ignored, List<Type> parts) {
        static Shape of(Class<?> type, List<Type> parts) {
            return new Shape(List.of(type), null, List.of(), Set.of(), parts);
        }
    }

    /** {@code name} is the Java name, before any renaming. */
    record Property(String name, Class<?> type, boolean isSettable) { }

    /**
     * The outcome of a search.
     *
     * @param dropped the qualified names of the dropped fields
     * @param classes the classes that the type declares at any depth
     */
    record Findings(List<String> dropped, Set<Class<?>> classes) {
        boolean hasUntypedPart() {
            return UNTYPED.stream().anyMatch(classes::contains);
        }
    }

    private final Shapes shapes;
    private final Set<Type> visited = new HashSet<>();
    private final Map<Class<?>, Integer> variants = new HashMap<>();
    private final Set<Class<?>> classes = new HashSet<>();
    private final List<String> found = new ArrayList<>();

    private DroppedFields(Shapes shapes) {
        this.shapes = shapes;
    }

    static Findings of(Type type, Shapes shapes) {
        DroppedFields search = new DroppedFields(shapes);
        search.visit(type);
        return new Findings(search.found.stream().distinct().toList(), search.classes);
    }

    private void visit(Type type) {
        if (!visited.add(type)) {
            return;
        }

        Shape shape = shapes.describe(type);
        classes.addAll(shape.classes());
        Class<?> bean = shape.bean();
        if (bean != null) {
            if (variants.merge(bean, 1, Integer::sum) > VARIANTS_MAX) {
                return;
            }
            if (!Modifier.isAbstract(bean.getModifiers())) {
                compare(shape);
            }
            subtypesOf(bean).forEach(this::visit);
        }

        shape.parts().forEach(this::visit);
    }

    /**
     * Matches each field with a property. Jackson links the two only if their names agree, and does
     * not show which field an accessor uses, as with {@code isPaid} and the property {@code paid}.
     * A property without a field of its own therefore stands for one other field. A mere getter
     * must be able to return that field, because it may be derived.
     */
    private void compare(Shape shape) {
        List<Property> unmatched = new ArrayList<>(shape.properties());
        List<Field> fields = new ArrayList<>(fieldsOf(shape.bean()));
        fields.removeIf(field -> take(unmatched, it -> it.name().equals(field.getName())));
        fields.removeIf(field -> isExcluded(field, shape));

        List<String> names = fields.stream()
            .map(it -> it.getDeclaringClass().getName() + "." + it.getName()).toList();
        fields.removeIf(field -> take(unmatched, it -> it.type() == field.getType()));
        fields.removeIf(field ->
            take(unmatched, it -> boxed(it.type()).isAssignableFrom(boxed(field.getType()))));
        fields.removeIf(field -> take(unmatched, Property::isSettable));

        if (fields.size() == names.size()) {
            found.addAll(names);
        } else if (!fields.isEmpty()) {
            found.add(fields.size() + " of " + names);
        }
    }

    private static boolean take(List<Property> properties, Predicate<Property> condition) {
        return properties.stream().filter(condition).findFirst().map(properties::remove)
            .orElse(false);
    }

    private static Class<?> boxed(Class<?> type) {
        return MethodType.methodType(type).wrap().returnType();
    }

    /** Omits the fields that compilers generate. */
    private static List<Field> fieldsOf(Class<?> bean) {
        return Stream.<Class<?>>iterate(bean, Objects::nonNull, Class::getSuperclass)
            .flatMap(type -> Stream.of(type.getDeclaredFields()))
            .filter(field -> !Modifier.isStatic(field.getModifiers()))
            .filter(field -> !field.isSynthetic() && !field.getName().contains("$")).toList();
    }

    private static boolean isExcluded(Field field, Shape shape) {
        JsonIgnoreProperties ignored = shape.bean().getAnnotation(JsonIgnoreProperties.class);
        return Modifier.isTransient(field.getModifiers())
            || DECLARATIONS.stream().anyMatch(field::isAnnotationPresent)
            || field.getType().isAnnotationPresent(JsonIgnoreType.class)
            || shape.ignored().contains(field.getName())
            || ignored != null && List.of(ignored.value()).contains(field.getName())
            || shape.bean().isAnnotationPresent(JsonIncludeProperties.class);
    }

    private static Stream<Class<?>> subtypesOf(Class<?> bean) {
        JsonSubTypes listed = bean.getAnnotation(JsonSubTypes.class);
        return Stream.concat(
            listed == null ? Stream.of() : Stream.of(listed.value()).map(JsonSubTypes.Type::value),
            bean.isSealed() ? Stream.of(bean.getPermittedSubclasses()) : Stream.of());
    }
}
