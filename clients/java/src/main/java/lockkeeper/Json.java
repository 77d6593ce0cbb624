package lockkeeper;

import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.databind.DeserializationContext;
import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.JavaType;
import com.fasterxml.jackson.databind.JsonDeserializer;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.ObjectReader;
import com.fasterxml.jackson.databind.ObjectWriter;
import com.fasterxml.jackson.databind.deser.DeserializationProblemHandler;
import java.io.IOException;
import java.lang.reflect.Type;
import java.util.LinkedHashSet;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Consumer;
import java.util.function.Supplier;
import lockkeeper.DroppedFields.Findings;

/** Encodes the inputs and results of run-once jobs. Jackson is loaded only when they are used. */
final class Json {
    static final int RESULT_BYTES_MAX = 32 << 10;

    /** The mapper that the user supplied, or null. */
    private final ObjectMapper custom;
    /** The codec that the user supplied for results, or null. */
    private final ResultCodec codec;
    /** The findings for inputs, for declared result types, and for the classes in results. */
    private final Map<Type, Findings> inputTypes = new ConcurrentHashMap<>();
    private final Map<Type, Findings> resultTypes = new ConcurrentHashMap<>();
    private final Map<Type, Findings> resultClasses = new ConcurrentHashMap<>();

    Json(ObjectMapper custom, ResultCodec codec) {
        this.custom = custom;
        this.codec = codec;
    }

    /** Skips the properties that Jackson writes for a record's other getters, such as isEmpty. */
    private static final class DerivedProperties extends DeserializationProblemHandler {
        private final ObjectMapper mapper;

        DerivedProperties(ObjectMapper mapper) {
            this.mapper = mapper;
        }

        /** In the outer class, this code would make the verifier load Jackson. */
        static ObjectReader reader(ObjectMapper mapper) {
            return mapper.reader().withHandler(new DerivedProperties(mapper));
        }

        @Override
        public boolean handleUnknownProperty(DeserializationContext context, JsonParser parser,
                JsonDeserializer<?> deserializer, Object target, String name) throws IOException {
            Class<?> type = target instanceof Class<?> given ? given : target.getClass();
            boolean isDerived = type.isRecord() && mapper.getSerializationConfig()
                .introspect(mapper.constructType(type)).findProperties().stream()
                .anyMatch(property -> property.getName().equals(name));
            if (isDerived) {
                parser.skipChildren();
            }
            return isDerived;
        }
    }

    byte[] digest(Object input) {
        try {
            if (input != null) {
                checkInputType(input.getClass());
            }

            // The tree comes first, because serializing an iterator consumes it.
            JsonNode tree = mapper().valueToTree(input);
            classesIn(input, null).forEach(this::checkInputType);
            return CanonicalJson.digest(tree);
        } catch (IllegalArgumentException error) {
            throw new ConfigException("invalid input: " + error.getMessage());
        }
    }

    /** Throws {@link ConfigException} if a replay would differ from the first call's result. */
    void checkResultType(String key, Type type) {
        DeferredWork.checkType(key, type);
        if (!isInspected(type) || resultTypes.containsKey(type)) {
            return;
        }

        Shapes shapes = resultShapes(true);
        Findings findings = DroppedFields.of(type, shapes);
        requireAllFields("a replay of job " + key, findings);
        if (shapes.isUnreadable(type)) {
            throw new ConfigException("a replay of job " + key + " could not read a result of type "
                + type.getTypeName() + ", because JSON does not name the class of an abstract "
                + "value; declare a concrete type, or add @JsonTypeInfo or a custom deserializer");
        }
        resultTypes.put(type, findings);
    }

    private void checkInputType(Class<?> type) {
        requireAllFields("the input's hash", inputTypes.computeIfAbsent(type,
            it -> DroppedFields.of(it, new Jackson2Shapes(mapper(), false))));
    }

    /**
     * Checks the objects in a result whose classes its type does not declare. Returns whether the
     * type determines all classes, so that a replay has the same ones.
     */
    private boolean checkResultClasses(Object result, Type type) {
        Findings declared = resultTypes.get(type);
        if (declared == null) {
            return true;
        }

        Set<Class<?>> others = classesIn(result, codec);
        others.removeAll(declared.classes());
        others.removeIf(Map.class::isAssignableFrom);
        for (Class<?> other : others) {
            requireAllFields("a replay", resultClasses.computeIfAbsent(other,
                it -> DroppedFields.of(it, resultShapes(false))));
        }
        return others.isEmpty() && !declared.hasUntypedPart();
    }

    /** Returns the classes of the objects in {@code value}. Without a codec, the mapper writes. */
    private Set<Class<?>> classesIn(Object value, ResultCodec writer) {
        Set<Class<?>> classes = new LinkedHashSet<>();
        Consumer<Object> addClass = source -> {
            if (source != null) {
                classes.add(source.getClass());
            }
        };

        if (writer instanceof Jackson3Codec jackson3) {
            jackson3.forEachObject(value, addClass);
        } else {
            Jackson2Shapes.forEachObject(mapper(), value, addClass);
        }
        return classes;
    }

    /** The application's own codec is trusted. */
    private boolean isInspected(Type type) {
        return type != Void.class && type != String.class
            && (codec == null || codec instanceof Jackson3Codec);
    }

    private Shapes resultShapes(boolean isReadBack) {
        return codec instanceof Jackson3Codec jackson3 ? jackson3.shapes(isReadBack)
            : new Jackson2Shapes(mapper(), isReadBack);
    }

    private static void requireAllFields(String use, Findings findings) {
        if (!findings.dropped().isEmpty()) {
            throw new ConfigException(use + " would omit fields that JSON does not preserve: "
                + String.join(", ", findings.dropped()) + "; use a record, or getters with setters "
                + "or a @JsonCreator, or a custom serializer; if a field is omitted on purpose, or "
                + "accessors with another name preserve it, mark it transient or @JsonIgnore");
        }
    }

    /**
     * If the result cannot be stored, {@code bytes} is empty and {@code error} is set.
     *
     * @param replay decodes the bytes if a replay may have other classes, and is otherwise null
     */
    record Encoded(byte[] bytes, NoResultException error, Supplier<Object> replay) {
        /** Returns the value for the first caller, which must equal that of later callers. */
        @SuppressWarnings("unchecked")
        <T> T returned(T result) {
            return replay == null ? result : (T) replay.get();
        }
    }

    /** Throws {@link ConfigException} if the result shows that the work has not completed. */
    Encoded encode(String key, Object result, Type type) {
        DeferredWork.checkResult(key, result);
        byte[] bytes;
        try {
            bytes = type == Void.class ? new byte[] {'n', 'u', 'l', 'l'}
                : codec != null ? codec.encode(result, type)
                : FiniteNumbers.write(writer(result, type), result);
        } catch (FinishedValues.Unfinished unfinished) {
            ConfigException rejection = DeferredWork.rejection(key, unfinished.type);
            rejection.initCause(unfinished.getCause());
            throw rejection;
        } catch (Throwable error) {
            return unstorable(key, "it cannot be serialized as JSON", error);
        }
        if (bytes.length > RESULT_BYTES_MAX) {
            return unstorable(key, "the result has " + bytes.length
                + " bytes, but the limit is " + RESULT_BYTES_MAX, null);
        }

        try {
            boolean isExact = checkResultClasses(result, type);
            return new Encoded(bytes, null, isExact ? null : () -> decode(key, bytes, type));
        } catch (ConfigException dropped) {
            return unstorable(key, dropped.getMessage(), null);
        } catch (Throwable error) {
            return unstorable(key, "it cannot be serialized as JSON", error);
        }
    }

    private static Encoded unstorable(String key, String why, Throwable cause) {
        return new Encoded(new byte[0], new NoResultException(key, why, cause), null);
    }

    @SuppressWarnings("unchecked")
    <T> T decode(String key, byte[] result, Type type) {
        if (type == Void.class) {
            return null;
        }
        if (result == null) {
            throw new NoResultException(key, "the result has expired", null);
        }
        if (result.length == 0) {
            throw new NoResultException(key, "no result was stored", null);
        }
        try {
            if (codec != null) {
                return (T) codec.decode(result, type);
            }
            return DerivedProperties.reader(mapper()).forType(mapper().constructType(type))
                .without(DeserializationFeature.ACCEPT_FLOAT_AS_INT)
                .with(DeserializationFeature.FAIL_ON_TRAILING_TOKENS).readValue(result);
        } catch (IOException | RuntimeException error) {
            throw new NoResultException(key, "it is not JSON of " + type.getTypeName(), error);
        }
    }

    /** Polymorphic elements get their type IDs only if the writer knows the type arguments. */
    private ObjectWriter writer(Object result, Type type) {
        JavaType declared = mapper().constructType(type);
        if (result == null || !declared.hasGenericTypes()) {
            return mapper().writer();
        }
        return mapper().writer().forType(declared.isContainerType() ? declared
            : mapper().getTypeFactory().constructSpecializedType(declared, result.getClass()));
    }

    private ObjectMapper mapper() {
        return custom != null ? custom : DefaultMapper.INSTANCE;
    }
}
