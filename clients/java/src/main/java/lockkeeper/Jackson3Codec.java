package lockkeeper;

import java.lang.reflect.Type;
import java.util.Objects;
import java.util.function.Consumer;
import tools.jackson.databind.DeserializationFeature;
import tools.jackson.databind.JavaType;
import tools.jackson.databind.ObjectMapper;
import tools.jackson.databind.ObjectWriter;
import tools.jackson.databind.SerializationFeature;

/** Encodes results with a Jackson 3 mapper. The application must depend on Jackson 3. */
public final class Jackson3Codec implements ResultCodec {
    private final ObjectMapper mapper;

    /** Uses {@code mapper} with its own settings, except two that would silently lose data. */
    public Jackson3Codec(ObjectMapper mapper) {
        this.mapper = Objects.requireNonNull(mapper, "mapper");
    }

    @Override
    public byte[] encode(Object result, Type type) {
        JavaType declared = mapper.constructType(type);
        // Polymorphic elements get their type IDs only if the writer knows the type arguments.
        ObjectWriter writer = mapper.writer().with(SerializationFeature.FAIL_ON_EMPTY_BEANS);
        if (result != null && declared.hasGenericTypes()) {
            writer = writer.forType(declared.isContainerType() ? declared
                : mapper.getTypeFactory().constructSpecializedType(declared, result.getClass()));
        }
        return writer.writeValueAsBytes(result);
    }

    @Override
    public Object decode(byte[] json, Type type) {
        return mapper.readerFor(mapper.constructType(type))
            .without(DeserializationFeature.ACCEPT_FLOAT_AS_INT).readValue(json);
    }

    Shapes shapes(boolean isReadBack) {
        return Jackson3Shapes.of(mapper, isReadBack);
    }

    void forEachObject(Object value, Consumer<Object> action) {
        Jackson3Shapes.forEachObject(mapper, value, action);
    }
}
