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
import java.util.function.BiPredicate;
import java.util.stream.Stream;
import lockkeeper.Shapes.Bean;
import lockkeeper.Shapes.Part;
import lockkeeper.Shapes.Property;

/** Finds the fields of a type and of its parts that a mapper would silently omit. */
final class DroppedFields {
    /** Ends the search in a type such as {@code Node<T>} that contains a {@code Node<List<T>>}. */
    private static final int VARIANTS_MAX = 32;
    private static final List<Class<? extends Annotation>> DECLARATIONS = List.of(JsonIgnore.class,
        JsonBackReference.class, JacksonInject.class, JsonAnyGetter.class);
    /** The mapper chooses the class of such a value from its JSON. */
    private static final Set<Class<?>> UNTYPED =
        Set.of(Object.class, Number.class, Serializable.class);
    /** The ways in which a property belongs to a field, from the most to the least specific. */
    private static final List<BiPredicate<Property, Field>> LINKS = List.of(
        (property, field) -> field.getName().equals(property.field()),
        (property, field) -> field.getName().equals(property.javaName()),
        DroppedFields::isNamedAfter);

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

        Class<?> raw = shapes.classOf(type);
        classes.add(raw);
        Bean bean = shapes.beanOf(type);
        if (bean == null) {
            Stream.ofNullable(shapes.contentOf(type)).forEach(this::visit);
        } else if (variants.merge(raw, 1, Integer::sum) <= VARIANTS_MAX) {
            if (!Modifier.isAbstract(raw.getModifiers())) {
                compare(raw, bean);
            }
            subtypesOf(raw).forEach(this::visit);
            bean.parts().stream().filter(it -> it.type() != null).forEach(this::visitPart);
        }
    }

    private void visitPart(Part part) {
        if (!part.hasSerializer()) {
            visit(part.type());
            return;
        }

        Type element = Objects.requireNonNullElse(shapes.contentOf(part.type()), part.type());
        classes.add(shapes.classOf(part.type()));
        classes.add(shapes.classOf(element));
    }

    /**
     * Reports the fields without a property. Only its name shows which field an accessor uses, so
     * the application must mark a field that accessors with other names preserve.
     */
    private void compare(Class<?> type, Bean bean) {
        List<Property> unlinked = new ArrayList<>(bean.preserved());
        List<Field> fields = new ArrayList<>(fieldsOf(type));
        for (BiPredicate<Property, Field> link : LINKS) {
            fields.removeIf(field -> unlinked.stream().filter(it -> link.test(it, field))
                .findFirst().map(unlinked::remove).orElse(false));
        }

        fields.stream().filter(field -> !isExcluded(field, type, bean))
            .forEach(it -> found.add(it.getDeclaringClass().getName() + "." + it.getName()));
    }

    /**
     * Accepts the accessors that Lombok and IDEs generate, but Jackson does not link: {@code
     * getXOffset} for {@code xOffset}, {@code getId} for {@code _id}, and {@code isPaid} or {@code
     * getPaid} for a boolean {@code isPaid}.
     */
    private static boolean isNamedAfter(Property property, Field field) {
        String name = property.javaName().replace("_", "");
        String fieldName = field.getName().replace("_", "");
        boolean isFlag = field.getType() == boolean.class || field.getType() == Boolean.class;
        return fieldName.equalsIgnoreCase(name)
            || isFlag && fieldName.equalsIgnoreCase("is" + name);
    }

    /** Omits the fields that compilers generate. */
    private static List<Field> fieldsOf(Class<?> bean) {
        return Stream.<Class<?>>iterate(bean, Objects::nonNull, Class::getSuperclass)
            .flatMap(type -> Stream.of(type.getDeclaredFields()))
            .filter(field -> !Modifier.isStatic(field.getModifiers()))
            .filter(field -> !field.isSynthetic() && !field.getName().contains("$")).toList();
    }

    private static boolean isExcluded(Field field, Class<?> type, Bean bean) {
        JsonIgnoreProperties ignored = type.getAnnotation(JsonIgnoreProperties.class);
        return Modifier.isTransient(field.getModifiers())
            || DECLARATIONS.stream().anyMatch(field::isAnnotationPresent)
            || field.getType().isAnnotationPresent(JsonIgnoreType.class)
            || bean.ignored().contains(field.getName())
            || ignored != null && List.of(ignored.value()).contains(field.getName())
            || type.isAnnotationPresent(JsonIncludeProperties.class);
    }

    private static Stream<Class<?>> subtypesOf(Class<?> bean) {
        JsonSubTypes listed = bean.getAnnotation(JsonSubTypes.class);
        return Stream.concat(
            listed == null ? Stream.of() : Stream.of(listed.value()).map(JsonSubTypes.Type::value),
            bean.isSealed() ? Stream.of(bean.getPermittedSubclasses()) : Stream.of());
    }
}
