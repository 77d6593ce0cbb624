package lockkeeper;

import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.security.cert.X509Certificate;
import java.util.Arrays;
import java.util.Base64;
import java.util.HexFormat;
import java.util.regex.Pattern;

/** An access token: flags (1 byte), the CA fingerprint (16), the secret (16) and a checksum (3). */
final class AccessToken {
    static final String PREFIX = "lk1_";

    private static final int TEXT_LENGTH = 52;
    private static final int PIN_BYTES = 16;
    private static final int SECRET_END = 33;
    private static final int CHECKS_HOST = 1;
    private static final Pattern ANY = Pattern.compile(PREFIX + "[\\w-]+");

    private final String text;
    private final byte[] bytes;

    AccessToken(String text) {
        if (!text.startsWith(PREFIX)) {
            throw new ConfigException("an access token must start with \"" + PREFIX + "\"");
        }
        if (text.length() != TEXT_LENGTH) {
            throw new ConfigException("the access token has " + text.length()
                + " characters instead of " + TEXT_LENGTH + "; copy it again");
        }
        if (!ANY.matcher(text).matches()) {
            throw new ConfigException(
                "an access token may contain only letters, digits, \"-\" and \"_\"");
        }
        this.text = text;
        bytes = Base64.getUrlDecoder().decode(text.substring(PREFIX.length()));
        byte[] checksum = sha256(Arrays.copyOf(bytes, SECRET_END));
        if (!Arrays.equals(bytes, SECRET_END, bytes.length, checksum, 0, 3)) {
            throw new ConfigException("the access token has an invalid checksum; copy it again");
        }
        if ((bytes[0] & ~CHECKS_HOST) != 0) {
            throw new ConfigException("the access token requires a newer version of this library");
        }
    }

    static String redact(String message) {
        return ANY.matcher(message).replaceAll(PREFIX + "...");
    }

    /** Returns the secret text. Send it only to a verified server. */
    String reveal() {
        return text;
    }

    boolean checksHost() {
        return (bytes[0] & CHECKS_HOST) != 0;
    }

    /** Returns the CA fingerprint as 32 hex digits. */
    String pin() {
        return HexFormat.of().formatHex(bytes, 1, 1 + PIN_BYTES);
    }

    boolean pins(X509Certificate authority) {
        byte[] hash = sha256(authority.getPublicKey().getEncoded());
        return Arrays.equals(hash, 0, PIN_BYTES, bytes, 1, 1 + PIN_BYTES);
    }

    private static byte[] sha256(byte[] input) {
        try {
            return MessageDigest.getInstance("SHA-256").digest(input);
        } catch (NoSuchAlgorithmException error) {
            throw new IllegalStateException("every Java platform provides SHA-256", error);
        }
    }
}
