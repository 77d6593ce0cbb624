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
import java.util.List;
import java.util.function.Consumer;

/**
 * Queries a Jackson 2 mapper. {@link Jackson3Shapes} is its counterpart.
 *
 * @param isReadBack whether a property is preserved only if the mapper also reads it
 */
record Jackson2Shapes(ObjectMapper mapper, boolean isReadBack) implements Shapes {
    /** Passes the source of each JSON object in {@code value}, or null, to {@code action}. */
    static void forEachObject(ObjectMapper mapper, Object value, Consumer<Object> action) {
        try (JsonGenerator discarding = mapper.createGenerator(OutputStream.nullOutputStream())) {
            mapper.writeValue(new JsonGeneratorDelegate(discarding, false) {
                @Override
                public void writeStartObject(Object source) throws IOException {
                    action.accept(source);
                    super.writeStartObject(source);
                }

                @Override
                public void writeStartObject(Object source, int size) throws IOException {
                    writeStartObject(source);
                }
            }, value);
        } catch (IOException | IllegalStateException consumed) {
            // The caller has serialized the value before, which a stream allows only once.
        }
    }

    @Override
    public Class<?> classOf(Type type) {
        return mapper.constructType(type).getRawClass();
    }

    @Override
    public Type contentOf(Type type) {
        return mapper.constructType(type).getContentType();
    }

    @Override
    public Bean beanOf(Type type) {
        JavaType declared = mapper.constructType(type);
        try {
            JsonSerializer<?> serializer =
                mapper.getSerializerProviderInstance().findValueSerializer(declared);
            if (!(serializer instanceof BeanSerializerBase
                    || serializer instanceof UnknownSerializer)) {
                return null;
            }

            BeanDescription read = mapper.getDeserializationConfig().introspect(declared);
            // The description collects its ignored names together with its properties.
            read.findProperties();
            return new Bean(propertiesOf(mapper.getSerializationConfig().introspect(declared)),
                isReadBack ? readerOf(read) : null, read.getIgnoredPropertyNames(),
                partsOf(serializer));
        } catch (JsonMappingException invalid) {
            return null;
        }
    }

    @Override
    public boolean lacksDeserializer(Type type) {
        JavaType declared = mapper.constructType(type);
        try {
            return declared.isAbstract()
                && reading().findRootValueDeserializer(declared) instanceof AbstractDeserializer;
        } catch (JsonMappingException invalid) {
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

    private Reader readerOf(BeanDescription read) throws JsonMappingException {
        Object deserializer = reading().findNonContextualValueDeserializer(read.getType());
        if (!(deserializer instanceof BeanDeserializer bean)
                || bean.getValueInstantiator().canCreateUsingDelegate()) {
            return null;
        }

        List<String> settable = read.findProperties().stream()
            .filter(BeanPropertyDefinition::couldDeserialize).map(it -> it.getName()).toList();
        return new Reader(bean.getValueInstantiator().canInstantiate(), settable,
            mapper.isEnabled(MapperFeature.USE_GETTERS_AS_SETTERS));
    }

    private static List<Part> partsOf(JsonSerializer<?> serializer) {
        List<Part> parts = new ArrayList<>();
        serializer.properties().forEachRemaining(it ->
            parts.add(new Part(it.getType(), it.getAnnotation(JsonSerialize.class) != null)));
        return parts;
    }

    private DeserializationContext reading() {
        return ((DefaultDeserializationContext) mapper.getDeserializationContext())
            .createDummyInstance(mapper.getDeserializationConfig());
    }
}
