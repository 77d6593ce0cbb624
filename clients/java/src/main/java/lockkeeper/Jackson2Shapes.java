package lockkeeper;

import com.fasterxml.jackson.core.JsonGenerator;
import com.fasterxml.jackson.core.util.JsonGeneratorDelegate;
import com.fasterxml.jackson.databind.BeanDescription;
import com.fasterxml.jackson.databind.DeserializationContext;
import com.fasterxml.jackson.databind.JavaType;
import com.fasterxml.jackson.databind.JsonMappingException;
import com.fasterxml.jackson.databind.JsonSerializer;
import com.fasterxml.jackson.databind.MapperFeature;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.annotation.JsonSerialize;
import com.fasterxml.jackson.databind.deser.AbstractDeserializer;
import com.fasterxml.jackson.databind.deser.BeanDeserializer;
import com.fasterxml.jackson.databind.deser.DefaultDeserializationContext;
import com.fasterxml.jackson.databind.introspect.BeanPropertyDefinition;
import com.fasterxml.jackson.databind.ser.impl.UnknownSerializer;
import com.fasterxml.jackson.databind.ser.std.BeanSerializerBase;
import java.io.IOException;
import java.io.OutputStream;
import java.lang.reflect.Type;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.function.Predicate;
import lockkeeper.DroppedFields.Property;
import lockkeeper.DroppedFields.Shape;
import lockkeeper.DroppedFields.Shapes;

/**
 * Describes how a Jackson 2 mapper treats types. {@link Jackson3Shapes} is its counterpart.
 *
 * @param isReadBack whether a property is preserved only if the mapper also reads it
 */
record Jackson2Shapes(ObjectMapper mapper, boolean isReadBack) implements Shapes {
    /** Returns the classes of the objects in {@code value}, whatever their declared types. */
    static Set<Class<?>> classesIn(ObjectMapper mapper, Object value) {
        Set<Class<?>> classes = new LinkedHashSet<>();
        try (JsonGenerator generator = mapper.createGenerator(OutputStream.nullOutputStream())) {
            mapper.writeValue(new ClassRecorder(generator, classes), value);
        } catch (IOException | IllegalStateException consumed) {
            // The caller has serialized the value before, which a stream allows only once.
        }
        return classes;
    }

    @Override
    public Shape describe(Type type) {
        JavaType declared = mapper.constructType(type);
        try {
            JsonSerializer<?> serializer =
                mapper.getSerializerProviderInstance().findValueSerializer(declared);
            if (serializer instanceof BeanSerializerBase
                    || serializer instanceof UnknownSerializer) {
                return beanShape(declared, serializer);
            }
        } catch (JsonMappingException invalid) {
            // The mapper reports this error when it meets such a value.
            return Shape.of(declared.getRawClass(), List.of());
        }

        JavaType content = declared.getContentType();
        return Shape.of(declared.getRawClass(), content == null ? List.of() : List.of(content));
    }

    @Override
    public boolean isUnreadable(Type type) {
        JavaType element = mapper.constructType(type);
        // A container class can be its own element.
        Set<JavaType> containers = new HashSet<>();
        while (element.getContentType() != null && containers.add(element)) {
            element = element.getContentType();
        }

        try {
            return element.isAbstract()
                && reading().findRootValueDeserializer(element) instanceof AbstractDeserializer;
        } catch (JsonMappingException invalid) {
            return false;
        }
    }

    private Shape beanShape(JavaType type, JsonSerializer<?> serializer)
            throws JsonMappingException {
        BeanDescription written = mapper.getSerializationConfig().introspect(type);
        BeanDescription read = mapper.getDeserializationConfig().introspect(type);
        List<String> settable = read.findProperties().stream()
            .filter(BeanPropertyDefinition::couldDeserialize).map(it -> it.getName()).toList();
        Predicate<BeanPropertyDefinition> isPreserved =
            isReadBack ? readerOf(type, settable) : property -> true;

        List<Property> properties = new ArrayList<>();
        written.findProperties().stream().filter(it -> it.couldSerialize() && isPreserved.test(it))
            .forEach(it -> properties.add(new Property(it.getInternalName(),
                it.getRawPrimaryType(), settable.contains(it.getName()))));
        if (written.findAnyGetter() != null) {
            properties.add(new Property("", Map.class, true));
        }

        List<Type> parts = new ArrayList<>();
        List<Class<?>> classes = new ArrayList<>(List.of(type.getRawClass()));
        serializer.properties().forEachRemaining(property -> {
            JavaType part = property.getType();
            if (property.getAnnotation(JsonSerialize.class) == null) {
                parts.add(part);
            } else if (part != null) {
                classes.add(part.getRawClass());
                classes.add(Objects.requireNonNullElse(part.getContentType(), part).getRawClass());
            }
        });
        return new Shape(classes, type.getRawClass(), properties, read.getIgnoredPropertyNames(),
            parts);
    }

    /** Returns a test for the properties that the type's deserializer restores. */
    private Predicate<BeanPropertyDefinition> readerOf(JavaType type, List<String> settable)
            throws JsonMappingException {
        Object deserializer = reading().findNonContextualValueDeserializer(type);
        if (!(deserializer instanceof BeanDeserializer bean)
                || bean.getValueInstantiator().canCreateUsingDelegate()) {
            return property -> true;
        }

        boolean fillsGetters = mapper.isEnabled(MapperFeature.USE_GETTERS_AS_SETTERS);
        return property -> bean.getValueInstantiator().canInstantiate()
            && (settable.contains(property.getName()) || fillsGetters
                && (Collection.class.isAssignableFrom(property.getRawPrimaryType())
                    || Map.class.isAssignableFrom(property.getRawPrimaryType())));
    }

    private DeserializationContext reading() {
        return ((DefaultDeserializationContext) mapper.getDeserializationContext())
            .createDummyInstance(mapper.getDeserializationConfig());
    }

    private static final class ClassRecorder extends JsonGeneratorDelegate {
        private final Set<Class<?>> classes;

        ClassRecorder(JsonGenerator generator, Set<Class<?>> classes) {
            super(generator, false);
            this.classes = classes;
        }

        @Override
        public void writeStartObject(Object value) throws IOException {
            if (value != null) {
                classes.add(value.getClass());
            }
            super.writeStartObject(value);
        }

        @Override
        public void writeStartObject(Object value, int size) throws IOException {
            writeStartObject(value);
        }
    }
}
