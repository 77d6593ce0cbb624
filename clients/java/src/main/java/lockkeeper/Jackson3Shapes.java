package lockkeeper;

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
import tools.jackson.core.JacksonException;
import tools.jackson.core.JsonGenerator;
import tools.jackson.core.JsonParser;
import tools.jackson.core.util.JsonGeneratorDelegate;
import tools.jackson.databind.BeanDescription;
import tools.jackson.databind.DatabindException;
import tools.jackson.databind.DeserializationContext;
import tools.jackson.databind.JavaType;
import tools.jackson.databind.MapperFeature;
import tools.jackson.databind.ObjectMapper;
import tools.jackson.databind.SerializationContext;
import tools.jackson.databind.ValueDeserializer;
import tools.jackson.databind.ValueSerializer;
import tools.jackson.databind.annotation.JsonSerialize;
import tools.jackson.databind.deser.AbstractDeserializer;
import tools.jackson.databind.deser.bean.BeanDeserializer;
import tools.jackson.databind.introspect.BeanPropertyDefinition;
import tools.jackson.databind.jsonFormatVisitors.JsonFormatVisitorWrapper;
import tools.jackson.databind.module.SimpleModule;
import tools.jackson.databind.ser.bean.BeanSerializerBase;
import tools.jackson.databind.ser.impl.UnknownSerializer;

/** Describes how a Jackson 3 mapper treats the types of results. See {@link Jackson2Shapes}. */
record Jackson3Shapes(SerializationContext writing, DeserializationContext reading,
        boolean isReadBack) implements Shapes {
    /** Returns the classes of the objects in {@code value}, whatever their declared types. */
    static Set<Class<?>> classesIn(ObjectMapper mapper, Object value) {
        Set<Class<?>> classes = new LinkedHashSet<>();
        try (JsonGenerator generator = mapper.createGenerator(OutputStream.nullOutputStream())) {
            mapper.writeValue(new ClassRecorder(generator, classes), value);
        } catch (JacksonException | IllegalStateException consumed) {
            // The caller has serialized the value before, which a stream allows only once.
        }
        return classes;
    }

    /** A mapper reveals its contexts only to visitors and to deserializers. */
    static Shapes of(ObjectMapper mapper, boolean isReadBack) {
        var visitor = new JsonFormatVisitorWrapper.Base();
        mapper.acceptJsonFormatVisitor(String.class, visitor);

        ObjectMapper probe = mapper.rebuild().addModule(new SimpleModule()
            .addDeserializer(DeserializationContext.class, new ContextReader())).build();
        DeserializationContext reading =
            probe.readerFor(DeserializationContext.class).withoutRootName().readValue("0");
        return new Jackson3Shapes(visitor.getContext(), reading, isReadBack);
    }

    @Override
    public Shape describe(Type type) {
        JavaType declared = writing.constructType(type);
        try {
            ValueSerializer<?> serializer = writing.findValueSerializer(declared);
            if (serializer instanceof BeanSerializerBase
                    || serializer instanceof UnknownSerializer) {
                return beanShape(declared, serializer);
            }
        } catch (DatabindException invalid) {
            // The mapper reports this error when it meets such a value.
            return Shape.of(declared.getRawClass(), List.of());
        }

        JavaType content = declared.getContentType();
        return Shape.of(declared.getRawClass(), content == null ? List.of() : List.of(content));
    }

    @Override
    public boolean isUnreadable(Type type) {
        JavaType element = reading.constructType(type);
        // A container class can be its own element.
        Set<JavaType> containers = new HashSet<>();
        while (element.getContentType() != null && containers.add(element)) {
            element = element.getContentType();
        }

        try {
            return element.isAbstract()
                && reading.findRootValueDeserializer(element) instanceof AbstractDeserializer;
        } catch (DatabindException invalid) {
            return false;
        }
    }

    private Shape beanShape(JavaType type, ValueSerializer<?> serializer) {
        BeanDescription written = writing.introspectBeanDescription(type);
        BeanDescription read = reading.introspectBeanDescription(type);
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
    private Predicate<BeanPropertyDefinition> readerOf(JavaType type, List<String> settable) {
        if (!(reading.findNonContextualValueDeserializer(type) instanceof BeanDeserializer bean)
                || bean.getValueInstantiator().canCreateUsingDelegate()) {
            return property -> true;
        }

        boolean fillsGetters = reading.isEnabled(MapperFeature.USE_GETTERS_AS_SETTERS);
        return property -> bean.getValueInstantiator().canInstantiate()
            && (settable.contains(property.getName()) || fillsGetters
                && (Collection.class.isAssignableFrom(property.getRawPrimaryType())
                    || Map.class.isAssignableFrom(property.getRawPrimaryType())));
    }

    private static final class ClassRecorder extends JsonGeneratorDelegate {
        private final Set<Class<?>> classes;

        ClassRecorder(JsonGenerator generator, Set<Class<?>> classes) {
            super(generator, false);
            this.classes = classes;
        }

        @Override
        public JsonGenerator writeStartObject(Object value) {
            if (value != null) {
                classes.add(value.getClass());
            }
            return super.writeStartObject(value);
        }

        @Override
        public JsonGenerator writeStartObject(Object value, int size) {
            return writeStartObject(value);
        }
    }

    private static final class ContextReader extends ValueDeserializer<DeserializationContext> {
        @Override
        public DeserializationContext deserialize(JsonParser parser,
                DeserializationContext context) {
            return context;
        }
    }
}
