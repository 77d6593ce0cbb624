package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.util.Arrays;
import java.util.Base64;
import java.util.List;
import java.util.Map;
import java.util.Random;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

class TargetTest {
    private static final String TOKEN = token(0);

    @TempDir
    private Path directory;

    /** Returns a well-formed access token that no cluster has issued. */
    static String token(int flags) {
        byte[] bytes = new byte[36];
        new Random(3).nextBytes(bytes);
        bytes[0] = (byte) flags;
        try {
            byte[] hash = MessageDigest.getInstance("SHA-256").digest(Arrays.copyOf(bytes, 33));
            System.arraycopy(hash, 0, bytes, 33, 3);
        } catch (NoSuchAlgorithmException error) {
            throw new IllegalStateException(error);
        }
        return "lk1_" + Base64.getUrlEncoder().encodeToString(bytes);
    }

    @Test
    void urlsListServersAndCredentials() {
        assertEquals("[a:2379, b:7, [::1]:2379, [::1]:8]",
            Target.parse("lockkeeper://a,b:7,[::1],[::1]:8/").endpoints().toString());
        assertEquals(TOKEN, Target.parse("lockkeeper://" + TOKEN + "@a").token().reveal());
        assertEquals(Path.of("my ca.pem"), Target.parse("lockkeeper://a?tls=my ca.pem").tls());
        assertEquals("[unix:/run/x]", Target.parse("unix:///run/x").endpoints().toString());
    }

    @Test
    void discoveryIsEnabledForServerListsUnlessTheUrlDisablesIt() {
        assertTrue(Target.parse("lockkeeper://a").discovers());
        assertTrue(Target.parse("lockkeeper://a?discover=true").discovers());
        assertFalse(Target.parse("unix:/run/x").discovers());
        assertEquals(new Target(List.of(new Endpoint("a", 1)), null, Path.of("ca.pem"), false),
            Target.parse("lockkeeper://a:1?discover=false&tls=ca.pem"));
    }

    @Test
    void invalidUrlsNameTheCauseAndHideSecrets() {
        Map<String, String> causes = Map.ofEntries(Map.entry("", "empty"),
            Map.entry("a:1", "no scheme"), Map.entry("http://u:hunter2@a", "\"http\""),
            Map.entry("file:/proc/0/fd/9", "the file's contents"),
            Map.entry("embedded:", "\"embedded\""), Map.entry("unix:x", "absolute"),
            Map.entry("lockkeeper://a,", "host is missing"), Map.entry("lockkeeper://a:0", "port"),
            Map.entry("lockkeeper://::1", "IPv6"), Map.entry("lockkeeper://a?p=hunter2", "tls="),
            Map.entry("lockkeeper://" + TOKEN, "followed by @"),
            Map.entry("lockkeeper://" + TOKEN + "x@a", "53 characters"),
            Map.entry("lockkeeper://" + TOKEN.substring(0, 48) + "AAAA@a", "checksum"),
            Map.entry("lockkeeper://" + token(2) + "@a", "newer version"),
            Map.entry("lockkeeper://" + TOKEN + "@a?tls=x", "not both"),
            Map.entry("lockkeeper://a?discover=hunter2", "true or false"),
            Map.entry("file:" + TOKEN, "cannot read"));
        causes.forEach((url, cause) -> {
            String text = assertThrows(ConfigException.class, () -> Target.parse(url)).toString();
            assertTrue(text.contains(cause), text);
            assertFalse(text.contains("hunter2") || text.contains(TOKEN.substring(28, 44)), text);
        });
    }

    @Test
    void urlFilesMayHaveAByteOrderMarkCommentsAndAnAssignment() throws IOException {
        Path file = directory.resolve("url");
        String text = "\ufeff# prod\r\n\r\nexport LOCKKEEPER_URL='lockkeeper://a:1'\r\n";
        Files.writeString(file, text);
        assertEquals(List.of(new Endpoint("a", 1)), Target.parse("file:" + file).endpoints());
        Files.writeString(file, text, StandardCharsets.UTF_16LE);
        assertEquals(file + " is not UTF-8 text [LK-CONFIG]",
            assertThrows(ConfigException.class, () -> Target.parse("file:" + file)).getMessage());
        for (String invalid : List.of("", "file:" + file, "lockkeeper://a\nlockkeeper://b")) {
            Files.writeString(file, invalid);
            assertThrows(ConfigException.class, () -> Target.parse("file:" + file));
        }
    }

    @Test
    void mutatedUrlsParseOrFailWithoutRevealingTheToken() {
        Random random = new Random(4);
        String alphabet = "@:,/?&=[]%# \n\0\u00e9a0";
        for (int round = 0; round < 20_000; round++) {
            var url = new StringBuilder("lockkeeper://" + TOKEN + "@a:1,[::1]:2/?");
            for (int edits = 1 + random.nextInt(3); edits > 0; edits--) {
                int at = random.nextInt(url.length());
                url.replace(at, at + random.nextInt(2),
                    String.valueOf(alphabet.charAt(random.nextInt(alphabet.length()))));
            }
            try {
                assertFalse(Target.parse(url.toString()).endpoints().isEmpty());
            } catch (ConfigException error) {
                assertFalse(error.getMessage().contains(TOKEN.substring(28, 36)));
            }
        }
    }
}
