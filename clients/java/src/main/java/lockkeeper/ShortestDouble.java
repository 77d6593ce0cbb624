package lockkeeper;

import java.math.BigDecimal;
import java.math.MathContext;

/** Formats a finite double for canonical JSON, with the fewest digits that round-trip. */
final class ShortestDouble {
    private static final int PLAIN_EXPONENT_MIN = -5;
    private static final int PLAIN_EXPONENT_MAX = 15;

    private ShortestDouble() { }

    static String format(double value) {
        if (value == 0) {
            return Double.toString(value);
        }
        BigDecimal decimal = shortest(value);
        int exponent = decimal.precision() - decimal.scale() - 1;
        if (exponent >= PLAIN_EXPONENT_MIN && exponent <= PLAIN_EXPONENT_MAX) {
            return decimal.toPlainString() + (decimal.scale() > 0 ? "" : ".0");
        }
        String mantissa = decimal.scaleByPowerOfTen(-exponent).toPlainString();
        return mantissa + (exponent < 0 ? "e" : "e+") + exponent;
    }

    private static BigDecimal shortest(double value) {
        BigDecimal decimal = new BigDecimal(Double.toString(value));
        if (Math.abs(value) < Double.MIN_NORMAL) {
            // Double.toString uses at least two digits, so it writes 5e-324 as 4.9E-324.
            BigDecimal oneDigit = decimal.round(new MathContext(1));
            if (Double.parseDouble(oneDigit.toString()) == value) {
                return oneDigit;
            }
        }
        return decimal.stripTrailingZeros();
    }
}
