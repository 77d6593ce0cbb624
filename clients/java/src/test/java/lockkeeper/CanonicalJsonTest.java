package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.util.RawValue;
import java.io.IOException;
import java.math.BigDecimal;
import java.math.BigInteger;
import java.math.MathContext;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.Random;
import org.junit.jupiter.api.Test;

class CanonicalJsonTest {
    private static final Path VECTORS =
            Path.of("../../crates/types/testdata/once-inputs.jsonl");
    private static final ObjectMapper JSON = new ObjectMapper();

    private static String text(Object value) {
        return CanonicalJson.text(JSON.valueToTree(value));
    }

    private static void assertRejected(String cause, Object value) {
        JsonNode node = value instanceof JsonNode tree ? tree : JSON.valueToTree(value);
        String message = assertThrows(
                IllegalArgumentException.class, () -> CanonicalJson.digest(node)).getMessage();
        assertTrue(message.contains(cause), message);
    }

    @Test
    void hashesMatchTheRustClient() throws IOException {
        List<String> lines = Files.readAllLines(VECTORS);
        assertTrue(lines.size() > 10);
        for (String line : lines) {
            JsonNode vector = JSON.readTree(line);
            JsonNode input = JSON.readTree(vector.get("json").asText());
            assertEquals(vector.get("canonical").asText(), CanonicalJson.text(input), line);
            String hash = HexFormat.of().formatHex(CanonicalJson.digest(input));
            assertEquals(vector.get("sha256").asText(), hash, line);
        }
    }

    @Test
    void doublesRoundTripWithTheFewestDigits() {
        assertEquals("[2e+23,5e-324,1e-323]", text(List.of(2e23, 5e-324, 1e-323)));
        Random random = new Random(1);
        random.longs(20_000).mapToDouble(Double::longBitsToDouble).filter(Double::isFinite)
                .forEach(value -> {
                    String text = ShortestDouble.format(value);
                    assertEquals(value, Double.parseDouble(text));
                    int digits = new BigDecimal(text).stripTrailingZeros().precision();
                    BigDecimal shorter = new BigDecimal(value).round(new MathContext(digits - 1));
                    assertNotEquals(value, Double.parseDouble(shorter.toString()), text);
                });
    }

    @Test
    void floatsAreWidened() {
        assertEquals("0.10000000149011612", text(0.1f));
    }

    @Test
    void bigDecimalsAreFloatsWhateverTheirScale() {
        for (String amount : List.of("100", "100.00", "1E+2")) {
            assertEquals("100.0", text(new BigDecimal(amount)));
        }
        assertEquals("19.9", text(new BigDecimal("19.90")));
    }

    @Test
    void bigDecimalsThatWouldBeRoundedAreRejected() {
        for (String amount : List.of("0.10000000000000001", "9007199254740993", "1e-400")) {
            assertRejected("more digits", new BigDecimal(amount));
        }
        assertRejected("too large", new BigDecimal("1e400"));
    }

    @Test
    void integersAreLimitedTo64Bits() {
        BigInteger limit = BigInteger.TWO.pow(64);
        assertEquals("18446744073709551615", text(limit.subtract(BigInteger.ONE)));
        assertEquals("-9223372036854775808", text(BigInteger.valueOf(Long.MIN_VALUE)));
        assertRejected("integer", limit);
        assertRejected("integer", BigInteger.valueOf(Long.MIN_VALUE).subtract(BigInteger.ONE));
    }

    @Test
    void byteArraysAreBase64Strings() {
        assertEquals("\"" + "AAAA".repeat(40) + "\"", text(new byte[120]));
    }

    @Test
    void valuesWithoutCanonicalTextAreRejected() {
        assertRejected("NaN", Double.NaN);
        assertRejected("infinite", Float.NEGATIVE_INFINITY);
        assertRejected("surrogate", "a\ud800");
        assertRejected("surrogate", Map.of("\udc00", 1));
        assertRejected("POJO", JSON.createArrayNode().addRawValue(new RawValue("1")));
        assertRejected("MISSING", JSON.missingNode());
        ArrayNode cycle = JSON.createArrayNode();
        assertRejected("nested", cycle.add(cycle));
    }
}
