package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;

import com.fasterxml.jackson.databind.node.DoubleNode;
import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.Test;

class FiniteNumbersTest {
    private final Json json = new Json(null, null);

    private static List<Object> resultsWith(double number) {
        return List.of(number, (float) number, Map.of("a", number), new double[] {number},
            new float[] {(float) number}, DoubleNode.valueOf(number));
    }

    @Test
    void nanAndInfinitiesCannotBeStored() {
        for (double number : new double[] {Double.NaN, 1 / 0.0, -1 / 0.0}) {
            for (Object result : resultsWith(number)) {
                assertInstanceOf(NoResultException.class,
                    json.encode("k", result, Object.class).error());
            }
        }
    }

    @Test
    void finiteNumbersAreStoredAsNumbers() {
        byte[] stored = json.encode("k", resultsWith(0.5), Object.class).bytes();
        assertEquals("[0.5,0.5,{\"a\":0.5},[0.5],[0.5],0.5]",
            new String(stored, StandardCharsets.UTF_8));
    }
}
