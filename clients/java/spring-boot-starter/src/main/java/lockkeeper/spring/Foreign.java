package lockkeeper.spring;

import java.lang.reflect.Field;
import java.lang.reflect.Method;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/**
 * An object whose class cannot be linked, because it is in different packages in Spring Boot 3 and
 * 4. Calls are resolved by name and by the types of their arguments.
 *
 * @param value the object, a class for static calls, or null
 */
record Foreign(Object value) {
    private static final ClassValue<Map<String, List<Method>>> METHODS = new ClassValue<>() {
        @Override
        protected Map<String, List<Method>> computeValue(Class<?> type) {
            return Stream.of(type.getMethods()).collect(Collectors.groupingBy(Method::getName));
        }
    };

    /** Wraps a class, or null if it is absent. */
    static Foreign type(String name) {
        ClassLoader loader = Foreign.class.getClassLoader();
        return new Foreign(
            ClassUtils.isPresent(name, loader) ? ClassUtils.resolveClassName(name, loader) : null);
    }

    boolean isNull() {
        return value == null;
    }

    boolean isTypeOf(Object object) {
        return value instanceof Class<?> type && type.isInstance(object);
    }

    boolean has(String name) {
        return !methods(name).isEmpty();
    }

    /** Calls a public method. On null, it returns null. */
    Foreign call(String name, Object... arguments) {
        if (value == null) {
            return this;
        }
        Object[] values = Stream.of(arguments)
            .map(it -> it instanceof Foreign foreign ? foreign.value : it).toArray();
        for (Method method : methods(name)) {
            Class<?>[] types = method.getParameterTypes();
            if (types.length == values.length && IntStream.range(0, types.length)
                    .allMatch(at -> ClassUtils.isAssignableValue(types[at], values[at]))) {
                ReflectionUtils.makeAccessible(method);
                return new Foreign(ReflectionUtils.invokeMethod(method, value, values));
            }
        }
        throw new IllegalStateException("Lockkeeper does not support this version of "
            + value.getClass().getName() + ", which lacks " + name + "; upgrade the starter");
    }

    /** Reads a field. It returns null if there is no such field. */
    Foreign field(String name) {
        Field field = value == null ? null : ReflectionUtils.findField(owner(), name);
        if (field != null) {
            ReflectionUtils.makeAccessible(field);
        }
        return new Foreign(field == null ? null : ReflectionUtils.getField(field, value));
    }

    /** Returns the object's simple class name, or an empty string for null. */
    String kind() {
        return value == null ? "" : value.getClass().getSimpleName();
    }

    List<Foreign> list() {
        return value == null ? List.of()
            : Stream.of(((Collection<?>) value).toArray()).map(Foreign::new).toList();
    }

    @Override
    public String toString() {
        return String.valueOf(value);
    }

    private List<Method> methods(String name) {
        return value == null ? List.of() : METHODS.get(owner()).getOrDefault(name, List.of());
    }

    private Class<?> owner() {
        return value instanceof Class<?> type ? type : value.getClass();
    }
}
