package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assertions.fail;

import com.fasterxml.jackson.annotation.JsonAnyGetter;
import com.fasterxml.jackson.annotation.JsonAnySetter;
import com.fasterxml.jackson.annotation.JsonCreator;
import com.fasterxml.jackson.annotation.JsonIgnore;
import com.fasterxml.jackson.annotation.JsonIgnoreProperties;
import com.fasterxml.jackson.annotation.JsonProperty;
import com.fasterxml.jackson.annotation.JsonSubTypes;
import com.fasterxml.jackson.annotation.JsonTypeInfo;
import com.fasterxml.jackson.annotation.JsonUnwrapped;
import com.fasterxml.jackson.annotation.JsonValue;
import com.fasterxml.jackson.core.type.TypeReference;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.module.SimpleModule;
import com.fasterxml.jackson.databind.ser.std.ToStringSerializer;
import java.math.BigDecimal;
import java.net.URI;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.TreeMap;
import java.util.UUID;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import tools.jackson.databind.json.JsonMapper;

/** Each class that is accepted describes its state in {@code toString}. */
class DroppedFieldsTest extends ServerFixture {
    static class Hidden {
        public int id = 41;
        private long cents = 1999;

        @Override
        public String toString() {
            return id + " " + cents;
        }
    }

    static class Inheriting extends Hidden { }

    static class WithDerivedGetter extends Hidden {
        public boolean isFree() {
            return false;
        }
    }

    static class Opaque {
        long cents;
    }

    record Box<T>(T content) { }

    record Order(Map<String, List<Hidden>> lines) { }

    sealed interface Sealed { }

    record Refund(Hidden original) implements Sealed { }

    @JsonTypeInfo(use = JsonTypeInfo.Id.NAME)
    @JsonSubTypes(@JsonSubTypes.Type(Card.class))
    interface Method { }

    record Card(Hidden charge) implements Method { }

    /** Can be written, but has no constructor for reading. */
    static class Immutable {
        private final long cents;

        Immutable(long cents, boolean isRefund) {
            this.cents = isRefund ? -cents : cents;
        }

        public long getCents() {
            return cents;
        }
    }

    static class Basket {
        private final List<String> items = new ArrayList<>();

        public List<String> getItems() {
            return items;
        }
    }

    record Standard(UUID id, BigDecimal amount, Instant time, TimeUnit unit, URI link,
            @JsonProperty("line_items") List<Standard> lines) { }

    static class Growing<T> {
        public Growing<List<T>> next;
    }

    static class Bean {
        private boolean isPaid;
        @JsonIgnore
        private long millis;

        public boolean isPaid() {
            return isPaid;
        }

        public void setPaid(boolean value) {
            isPaid = value;
        }

        public Instant getTime() {
            return Instant.ofEpochMilli(millis);
        }

        public void setTime(Instant time) {
            millis = time.toEpochMilli();
        }

        @Override
        public String toString() {
            return isPaid + " " + millis;
        }
    }

    @JsonIgnoreProperties("listed")
    static class Declared {
        private static int instances;

        private transient Hidden cache;
        @JsonIgnore
        private Hidden ignored;
        private Hidden listed;
        private Hidden ignoredGetter;
        @JsonProperty("amount")
        private final long cents;

        @JsonCreator
        Declared(@JsonProperty("amount") long cents) {
            this.cents = cents;
        }

        @JsonIgnore
        public Hidden getIgnoredGetter() {
            return ignoredGetter;
        }

        @Override
        public String toString() {
            return "" + cents;
        }
    }

    static class Money {
        private final long cents;

        @JsonCreator
        Money(String text) {
            cents = Long.parseLong(text);
        }

        @JsonValue
        @Override
        public String toString() {
            return "" + cents;
        }
    }

    static class Flat {
        @JsonUnwrapped
        public Bean bean = new Bean();

        @Override
        public String toString() {
            return bean.toString();
        }
    }

    static class Open {
        private final Map<String, Object> others = new TreeMap<>();

        @JsonAnyGetter
        Map<String, Object> getOthers() {
            return others;
        }

        @JsonAnySetter
        void put(String key, Object value) {
            others.put(key, value);
        }

        @Override
        public String toString() {
            return others.toString();
        }
    }

    interface Payment { }

    record Paid(long cents) implements Payment { }

    @JsonTypeInfo(use = JsonTypeInfo.Id.CLASS)
    interface Typed { }

    record Wrapping(Hidden charge) implements Typed { }

    record Whole(long cents) implements Typed { }

    static class Base {
        public int id = 41;
    }

    static class Extended extends Base {
        public long cents = 1999;
    }

    static class WithSecret {
        public Map<String, List<Paid>> lines = Map.of("a", List.of(new Paid(1)));
        public transient String password = "shown once";
    }

    /** Has the accessors that Lombok and IDEs generate, which Jackson does not link to fields. */
    static class Generated {
        private Boolean isSent;
        private int xOffset;
        private String id;
        @JsonProperty("name")
        private String mName;

        public Boolean getSent() {
            return isSent;
        }

        public void setSent(Boolean value) {
            isSent = value;
        }

        public int getXOffset() {
            return xOffset;
        }

        public void setXOffset(int value) {
            xOffset = value;
        }

        public String getID() {
            return id;
        }

        public void setID(String value) {
            id = value;
        }

        public String getName() {
            return mName;
        }

        @Override
        public String toString() {
            return isSent + " " + xOffset + " " + id + " " + mName;
        }
    }

    /** Has a derived property of the dropped field's type. */
    static class WithDerivedNumber extends Hidden {
        public long getDoubleId() {
            return 2L * id;
        }
    }

    /** Has a second pair of accessors for another field. */
    static class WithAlias extends Hidden {
        public String getReference() {
            return "" + id;
        }

        public void setReference(String reference) {
            id = Integer.parseInt(reference);
        }
    }

    @ParameterizedTest
    @ValueSource(ints = {2, 3})
    void anUntypedResultIsReturnedAsItReplays(int jackson) throws Exception {
        List<Object> values =
            List.of(5L, new Paid(5), Instant.EPOCH, Set.of(new BigDecimal("1.10")));

        try (Lockkeeper own = connect(jackson)) {
            for (Object value : values) {
                assertFirstEqualsReplay(own, new TypeReference<Object>() { }, value);
                assertFirstEqualsReplay(own, new TypeReference<Box<?>>() { }, new Box<>(value));
                assertFirstEqualsReplay(own, new TypeReference<Map<String, List<Object>>>() { },
                    Map.of("a", List.of(value)));
            }
            assertFirstEqualsReplay(own, new TypeReference<Number>() { }, 5L);
            assertFirstEqualsReplay(own, new TypeReference<List<Typed>>() { },
                List.of(new Whole(5)));

            own.once(name).begin(Object.class).close();
            assertEquals(5, own.once(name).run(Object.class, lease -> 0, run -> Optional.of(5L)));
        }
    }

    @Test
    void aSubclassIsReturnedAsItReplays() throws Exception {
        try (Lockkeeper own = connect(3)) {
            assertEquals(Base.class,
                own.once(name).run(Base.class, lease -> new Extended()).getClass());
        }
        assertThrows(NoResultException.class,
            () -> client.once(name + "/strict").run(Base.class, lease -> new Extended()));
    }

    @ParameterizedTest
    @ValueSource(ints = {2, 3})
    void aResultOfItsDeclaredTypeIsReturnedItself(int jackson) throws Exception {
        WithSecret result = new WithSecret();
        try (Lockkeeper own = connect(jackson)) {
            assertSame(result, own.once(name).run(WithSecret.class, lease -> result));
        }
    }

    @ParameterizedTest
    @ValueSource(ints = {2, 3})
    void aFieldThatOnlyTheValueShowsIsReported(int jackson) throws Exception {
        Map<Object, Class<?>> types = Map.of(new Hidden(), Object.class,
            List.of(Map.of("a", new Hidden())), List.class,
            new Wrapping(new Hidden()), Typed.class);

        try (Lockkeeper own = connect(jackson)) {
            types.forEach((value, type) -> {
                assertRefused(type,
                    assertThrows(NoResultException.class, () -> assertReplayed(own, type, value)));
                assertThrows(NoResultException.class,
                    () -> own.once(name + "/" + type.getSimpleName()).begin(type));
            });
        }
    }

    @ParameterizedTest
    @ValueSource(ints = {2, 3})
    void anAbstractTypeThatCannotBeReadIsRefusedBeforeTheWork(int jackson) throws Exception {
        List<TypeReference<?>> types = List.of(new TypeReference<Payment>() { },
            new TypeReference<Map<String, List<Payment[]>>>() { });

        try (Lockkeeper own = connect(jackson)) {
            for (TypeReference<?> type : types) {
                var error = assertThrows(ConfigException.class, () -> own.once(name).begin(type));
                assertTrue(error.getMessage().contains("@JsonTypeInfo"), error.getMessage());
            }
            assertTrue(own.once(name).key().record().isEmpty());
        }
    }

    @ParameterizedTest
    @ValueSource(ints = {2, 3})
    void aResultTypeThatLosesAFieldIsRefusedBeforeTheWork(int jackson) throws Exception {
        List<TypeReference<?>> generic = List.of(new TypeReference<List<Hidden>>() { },
            new TypeReference<Box<Map<String, Hidden[]>>>() { });

        try (Lockkeeper own = connect(jackson)) {
            OnceRequest job = own.once(name);
            for (Class<?> type : List.of(Hidden.class, Inheriting.class, WithDerivedGetter.class,
                    WithDerivedNumber.class, WithAlias.class, Opaque.class, Order.class,
                    Sealed.class, Method.class, Immutable.class)) {
                assertRefused(type, assertThrows(ConfigException.class,
                    () -> job.run(type, lease -> fail("ran")), type.getName()));
            }
            for (TypeReference<?> type : generic) {
                assertRefused(type, assertThrows(ConfigException.class, () -> job.begin(type)));
            }
            assertTrue(job.key().record().isEmpty());
        }
    }

    @Test
    void aFinalFieldIsRefusedOnlyIfTheMapperCannotRestoreIt() throws Exception {
        Basket basket = new Basket();
        basket.getItems().add("tea");

        client.once(name).run(Basket.class, lease -> basket);
        assertEquals(List.of("tea"), other.once(name).run(Basket.class, lease -> null).getItems());
        try (Lockkeeper own = connect(3)) {
            assertThrows(ConfigException.class, () -> own.once(name).begin(Basket.class));
        }
    }

    @ParameterizedTest
    @ValueSource(ints = {2, 3})
    void ordinaryResultsAreReplayedUnchanged(int jackson) throws Exception {
        try (Lockkeeper own = connect(jackson)) {
            for (Object value : ordinaryValues()) {
                assertReplayed(own, value.getClass(), value);
            }
            assertReplayed(own, Object.class, List.of(1));
            assertReplayed(own, long.class, 1L);
        }
    }

    @Test
    void anInputThatLosesAFieldIsRefusedAtAnyDepth() {
        for (Object value : List.of(new Hidden(), new Inheriting(), new WithDerivedGetter(),
                new WithDerivedNumber(), new WithAlias())) {
            Stream.of(value, List.of(value), Map.of("order", value), new Box<>(value),
                    new Object[] {1, value})
                .forEach(input -> assertRefused(input,
                    assertThrows(ConfigException.class, () -> client.once(name).input(input))));
        }
        assertRefused("opaque",
            assertThrows(ConfigException.class, () -> client.once(name).input(new Opaque())));
    }

    @Test
    void ordinaryInputsAreAccepted() throws Exception {
        JsonNode tree = new ObjectMapper().readTree("{\"a\": {}}");
        List<Object> input =
            List.of(new Growing<>(), ordinaryValues(), new Immutable(1999, false), tree);

        assertTrue(client.once(name).input(input).run(lease -> { }));
        assertFalse(other.once(name).input(input).run(lease -> { }));
    }

    @Test
    void theCheckDoesNotConsumeAnInput() throws Exception {
        assertTrue(client.once(name).input(List.of(41).iterator()).run(lease -> { }));
        assertFalse(client.once(name).input(List.of(41)).run(lease -> { }));
    }

    @Test
    void aSerializerOfTheApplicationsMapperIsAccepted() throws Exception {
        ObjectMapper mapper = new ObjectMapper().registerModule(
            new SimpleModule().addSerializer(Hidden.class, ToStringSerializer.instance));

        try (var own = Lockkeeper.builder().url(server.url()).objectMapper(mapper).connect()) {
            own.once(name).input(new Box<>(new Hidden())).run(Hidden.class, lease -> new Hidden());
        }
        assertEquals("41 1999", other.once(name).input(Map.of("content", "41 1999"))
            .run(String.class, lease -> fail("ran")));
    }

    private static List<Object> ordinaryValues() {
        Bean bean = new Bean();
        bean.setPaid(true);
        bean.setTime(Instant.ofEpochMilli(7));
        Open open = new Open();
        open.put("colour", "red");
        Generated generated = new Generated();
        generated.setSent(true);
        generated.setXOffset(3);
        generated.setID("a7");
        generated.mName = "tea";

        return List.of(bean, open, generated, new Declared(1999), new Money("1999"), new Flat(),
            new Standard(UUID.randomUUID(), new BigDecimal("19.99"), Instant.EPOCH, TimeUnit.DAYS,
                URI.create("urn:a"), List.of()));
    }

    @SuppressWarnings("unchecked")
    private <T> void assertReplayed(Lockkeeper own, Class<T> type, Object value) throws Exception {
        OnceRequest job = own.once(name + "/" + type.getSimpleName());
        job.run(type, lease -> (T) value);
        assertEquals(value.toString(), job.run(type, lease -> fail("ran")).toString());
    }

    private static <T> void assertFirstEqualsReplay(Lockkeeper own, TypeReference<T> type, T value)
            throws Exception {
        OnceRequest job = own.once("replay/" + UUID.randomUUID());
        assertEquals(job.run(type, lease -> value), job.run(type, lease -> fail("ran")));
    }

    private static void assertRefused(Object subject, LockkeeperException error) {
        for (String part : List.of(".cents", "transient", "@JsonIgnore", "custom serializer")) {
            assertTrue(error.getMessage().contains(part), subject + ": " + error.getMessage());
        }
    }

    private static Lockkeeper connect(int jackson) throws InterruptedException {
        Lockkeeper.Builder builder = Lockkeeper.builder().url(server.url());
        return (jackson == 3 ? builder.resultCodec(new Jackson3Codec(new JsonMapper())) : builder)
            .connect();
    }
}
