package lockkeeper;

import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.IOException;
import java.lang.reflect.Type;

/** Encodes the inputs and results of run-once jobs. Jackson is loaded only when they are used. */
final class Json {
    static final int RESULT_BYTES_MAX = 32 << 10;

    /** The mapper that the user supplied, or null. */
    private final ObjectMapper custom;

    Json(ObjectMapper custom) {
        this.custom = custom;
    }

    private static final class Default {
        private static final ObjectMapper MAPPER = new ObjectMapper();
    }

    byte[] digest(Object input) {
        try {
            JsonNode tree = mapper().valueToTree(input);
            return CanonicalJson.digest(tree);
        } catch (IllegalArgumentException error) {
            throw new ConfigException("invalid input: " + error.getMessage());
        }
    }

    byte[] encode(String key, Object result) {
        byte[] bytes;
        try {
            bytes = mapper().writeValueAsBytes(result);
        } catch (IOException error) {
            throw new NoResultException(key, "it cannot be serialized as JSON", error);
        }
        if (bytes.length > RESULT_BYTES_MAX) {
            throw new NoResultException(key, "the result has " + bytes.length
                + " bytes, but the limit is " + RESULT_BYTES_MAX, null);
        }
        return bytes;
    }

    <T> T decode(String key, byte[] result, Type type) {
        if (result == null) {
            throw new NoResultException(key, "the result has expired", null);
        }
        try {
            return mapper().readerFor(mapper().constructType(type))
                .with(DeserializationFeature.FAIL_ON_TRAILING_TOKENS).readValue(result);
        } catch (IOException error) {
            throw new NoResultException(key, "it is not JSON of " + type.getTypeName(), error);
        }
    }

    private ObjectMapper mapper() {
        return custom != null ? custom : Default.MAPPER;
    }
}
