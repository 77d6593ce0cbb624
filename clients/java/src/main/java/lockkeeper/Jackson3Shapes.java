package lockkeeper;

import java.io.OutputStream;
import java.lang.reflect.Type;
import java.util.ArrayList;
import java.util.List;
import java.util.function.Consumer;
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

/** Queries a Jackson 3 mapper about the types of results. See {@link Jackson2Shapes}. */
record Jackson3Shapes(SerializationContext writing, DeserializationContext reading,
        boolean isReadBack) implements Shapes {
    /** Passes the source of each JSON object in {@code value}, or null, to {@code action}. */
    static void forEachObject(ObjectMapper mapper, Object value, Consumer<Object> action) {
        try (JsonGenerator discarding = mapper.createGenerator(OutputStream.nullOutputStream())) {
            mapper.writeValue(new JsonGeneratorDelegate(discarding, false) {
                @Override
                public JsonGenerator writeStartObject(Object source) {
                    action.accept(source);
                    return super.writeStartObject(source);
                }

                @Override
                public JsonGenerator writeStartObject(Object source, int size) {
                    return writeStartObject(source);
                }
            }, value);
        } catch (JacksonException | IllegalStateException consumed) {
            // The caller has serialized the value before, which a stream allows only once.
        }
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
    public Class<?> classOf(Type type) {
        return writing.constructType(type).getRawClass();
    }

    @Override
    public Type contentOf(Type type) {
        return writing.constructType(type).getContentType();
    }

    @Override
    public Bean beanOf(Type type) {
        JavaType declared = writing.constructType(type);
        try {
            ValueSerializer<?> serializer = writing.findValueSerializer(declared);
            if (!(serializer instanceof BeanSerializerBase
                    || serializer instanceof UnknownSerializer)) {
                return null;
            }

            BeanDescription read = reading.introspectBeanDescription(declared);
            // The description collects its ignored names together with its properties.
            read.findProperties();
            return new Bean(propertiesOf(writing.introspectBeanDescription(declared)),
                isReadBack ? readerOf(read) : null, read.getIgnoredPropertyNames(),
                partsOf(serializer));
        } catch (DatabindException invalid) {
            return null;
        }
    }

    @Override
    public boolean lacksDeserializer(Type type) {
        JavaType declared = reading.constructType(type);
        try {
            return declared.isAbstract()
                && reading.findRootValueDeserializer(declared) instanceof AbstractDeserializer;
        } catch (DatabindException invalid) {
            return false;
        }
    }

    private static List<Property> propertiesOf(BeanDescription written) {
        List<Property> properties = new ArrayList<>();
        written.findProperties().stream().filter(BeanPropertyDefinition::couldSerialize)
            .forEach(it -> properties.add(new Property(it.getName(), it.getInternalName(),
                it.hasField() ? it.getField().getName() : null, it.getRawPrimaryType())));
        if (written.findAnyGetter() != null) {
            properties.add(Property.anyGetter(written.findAnyGetter().getName()));
        }
        return properties;
    }

    private Reader readerOf(BeanDescription read) {
        Object deserializer = reading.findNonContextualValueDeserializer(read.getType());
        if (!(deserializer instanceof BeanDeserializer bean)
                || bean.getValueInstantiator().canCreateUsingDelegate()) {
            return null;
        }

        List<String> settable = read.findProperties().stream()
            .filter(BeanPropertyDefinition::couldDeserialize).map(it -> it.getName()).toList();
        return new Reader(bean.getValueInstantiator().canInstantiate(), settable,
            reading.isEnabled(MapperFeature.USE_GETTERS_AS_SETTERS));
    }

    private static List<Part> partsOf(ValueSerializer<?> serializer) {
        List<Part> parts = new ArrayList<>();
        serializer.properties().forEachRemaining(it ->
            parts.add(new Part(it.getType(), it.getAnnotation(JsonSerialize.class) != null)));
        return parts;
    }

    private static final class ContextReader extends ValueDeserializer<DeserializationContext> {
        @Override
        public DeserializationContext deserialize(JsonParser parser,
                DeserializationContext context) {
            return context;
        }
    }
}
