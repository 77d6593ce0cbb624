package lockkeeper;

import com.fasterxml.jackson.databind.JsonNode;
import java.math.BigDecimal;
import java.math.BigInteger;
import java.nio.charset.StandardCharsets;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Comparator;
import java.util.HexFormat;
import java.util.List;

/**
 * The hash that identifies the input of a run-once job. It is the same in every client language.
 *
 * <p>Error messages never contain a value, because inputs can be confidential.
 */
final class CanonicalJson {
    /** Jackson's default nesting limit. It also stops a tree that contains itself. */
    private static final int DEPTH_MAX = 1000;

    /** String.compareTo uses UTF-16 order, which differs above U+FFFF. */
    private static final Comparator<String> UTF8_ORDER = Comparator.comparing(
            name -> name.getBytes(StandardCharsets.UTF_8), Arrays::compareUnsigned);

    private final StringBuilder out = new StringBuilder();

    private CanonicalJson() { }

    /**
     * Returns the SHA-256 hash of the input's canonical text.
     *
     * @throws IllegalArgumentException if the input has no canonical text
     */
    static byte[] digest(JsonNode input) {
        byte[] text = text(input).getBytes(StandardCharsets.UTF_8);
        try {
            return MessageDigest.getInstance("SHA-256").digest(text);
        } catch (NoSuchAlgorithmException e) {
            throw new IllegalStateException("this JVM does not provide SHA-256", e);
        }
    }

    static String text(JsonNode input) {
        CanonicalJson writer = new CanonicalJson();
        writer.write(input, 0);
        return writer.out.toString();
    }

    private void write(JsonNode node, int depth) {
        if (node.isContainerNode() && depth >= DEPTH_MAX) {
            throw invalid("it is nested more than " + DEPTH_MAX + " levels deep");
        }
        switch (node.getNodeType()) {
            case OBJECT -> writeObject(node, depth + 1);
            case ARRAY -> writeArray(node, depth + 1);
            // The text of a binary node is the Base64 string that Jackson would write.
            case STRING, BINARY -> writeString(node.asText());
            case NUMBER -> out.append(number(node));
            case BOOLEAN, NULL -> out.append(node.asText());
            default -> throw invalid("it contains a " + node.getNodeType()
                    + " node, such as a raw value; use plain JSON values");
        }
    }

    private void writeObject(JsonNode object, int depth) {
        List<String> names = new ArrayList<>();
        object.fieldNames().forEachRemaining(names::add);
        names.sort(UTF8_ORDER);
        out.append('{');
        for (int i = 0; i < names.size(); i++) {
            out.append(i == 0 ? "" : ",");
            writeString(names.get(i));
            out.append(':');
            write(object.get(names.get(i)), depth);
        }
        out.append('}');
    }

    private void writeArray(JsonNode array, int depth) {
        out.append('[');
        for (int i = 0; i < array.size(); i++) {
            out.append(i == 0 ? "" : ",");
            write(array.get(i), depth);
        }
        out.append(']');
    }

    private void writeString(String text) {
        out.append('"');
        text.codePoints().forEach(this::writeCodePoint);
        out.append('"');
    }

    private void writeCodePoint(int codePoint) {
        switch (codePoint) {
            case '"', '\\' -> out.append('\\').appendCodePoint(codePoint);
            case '\b' -> out.append("\\b");
            case '\t' -> out.append("\\t");
            case '\n' -> out.append("\\n");
            case '\f' -> out.append("\\f");
            case '\r' -> out.append("\\r");
            default -> {
                if (codePoint < ' ') {
                    out.append("\\u").append(HexFormat.of().toHexDigits((char) codePoint));
                } else if (Character.getType(codePoint) == Character.SURROGATE) {
                    throw invalid("a string contains an unpaired surrogate");
                } else {
                    out.appendCodePoint(codePoint);
                }
            }
        }
    }

    private static String number(JsonNode node) {
        if (node.isIntegralNumber()) {
            BigInteger value = node.bigIntegerValue();
            if (value.bitLength() > (value.signum() < 0 ? Long.SIZE - 1 : Long.SIZE)) {
                throw invalid("an integer is outside -2^63 to 2^64-1; pass it as a string");
            }
            return value.toString();
        }
        double value = node.doubleValue();
        if (!Double.isFinite(value)) {
            throw invalid("a number is NaN, infinite or too large for a 64-bit float");
        }
        String text = ShortestDouble.format(value);
        // Rounding a BigDecimal would give two different amounts the same hash. Its scale is
        // ignored, because Jackson strips trailing zeros when it builds a tree.
        if (node.isBigDecimal() && new BigDecimal(text).compareTo(node.decimalValue()) != 0) {
            throw invalid("a BigDecimal has more digits than a 64-bit float; pass it as a string");
        }
        return text;
    }

    private static IllegalArgumentException invalid(String why) {
        return new IllegalArgumentException("the input cannot be hashed: " + why);
    }
}
