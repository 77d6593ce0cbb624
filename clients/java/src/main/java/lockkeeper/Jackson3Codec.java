package lockkeeper;

import java.lang.reflect.Type;
import java.util.Objects;
import tools.jackson.databind.JavaType;
import tools.jackson.databind.ObjectMapper;

/** Encodes results with a Jackson 3 mapper. The application must depend on Jackson 3. */
public final class Jackson3Codec implements ResultCodec {
    private final ObjectMapper mapper;

    /** Uses {@code mapper} with its own settings. */
    public Jackson3Codec(ObjectMapper mapper) {
        this.mapper = Objects.requireNonNull(mapper, "mapper");
    }

    @Override
    public byte[] encode(Object result, Type type) {
        JavaType declared = mapper.constructType(type);
        // Polymorphic elements get their type IDs only if the writer knows the type arguments.
        if (result == null || !declared.hasGenericTypes()) {
            return mapper.writeValueAsBytes(result);
        }
        return mapper.writerFor(declared.isContainerType() ? declared
            : mapper.getTypeFactory().constructSpecializedType(declared, result.getClass()))
            .writeValueAsBytes(result);
    }

    @Override
    public Object decode(byte[] json, Type type) {
        return mapper.readValue(json, mapper.constructType(type));
    }
}
