package lockkeeper;

import java.io.ByteArrayInputStream;
import java.io.ByteArrayOutputStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyFactory;
import java.security.PrivateKey;
import java.security.Signature;
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;
import java.security.cert.X509Certificate;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.ArrayList;
import java.util.Base64;
import java.util.List;
import java.util.Optional;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/**
 * The trusted CAs and the optional client certificate of {@code ?tls=PATH}. The path is one PEM
 * file, or a directory with {@code ca.crt} and optionally {@code tls.crt} and {@code tls.key}.
 *
 * @param key the private key of the first certificate in {@code chain}, or null
 */
record PemFiles(List<X509Certificate> authorities, List<X509Certificate> chain, PrivateKey key) {
    private static final Pattern BEGIN = Pattern.compile("-----BEGIN ([A-Z0-9 ]{1,40})-----");

    private record Section(String label, byte[] der) { }

    static PemFiles read(Path path) {
        if (!Files.isDirectory(path)) {
            return readCombined(path);
        }
        List<X509Certificate> authorities = certificates(path.resolve("ca.crt"));
        Path chainFile = path.resolve("tls.crt");
        Path keyFile = path.resolve("tls.key");
        if (!Files.exists(chainFile) && !Files.exists(keyFile)) {
            return new PemFiles(authorities, List.of(), null);
        }
        List<X509Certificate> chain = certificates(chainFile);
        PrivateKey key = keyOf(chain.get(0), sections(keyFile));
        if (key == null) {
            throw new ConfigException(keyFile + " contains no private key that matches tls.crt");
        }
        return new PemFiles(authorities, chain, key);
    }

    /** Whether {@code lockkeeper cert new} created the CA, which then certifies only servers. */
    static boolean isClusterAuthority(X509Certificate certificate) {
        return certificate.getSubjectX500Principal().getName().startsWith("CN=Lockkeeper cluster ");
    }

    @Override
    public String toString() {
        return "PemFiles";
    }

    private static PemFiles readCombined(Path path) {
        List<X509Certificate> all = certificates(path);
        List<Section> sections = sections(path);
        for (X509Certificate leaf : all) {
            // The key in a cluster's file belongs to the CA, and is not a client's key.
            PrivateKey key = isClusterAuthority(leaf) ? null : keyOf(leaf, sections);
            if (key != null) {
                List<X509Certificate> others = all.stream().filter(it -> !it.equals(leaf)).toList();
                var chain = Stream.concat(Stream.of(leaf), others.stream()).toList();
                return new PemFiles(others, chain, key);
            }
        }
        return new PemFiles(all, List.of(), null);
    }

    private static List<X509Certificate> certificates(Path path) {
        List<X509Certificate> certificates = new ArrayList<>();
        try {
            for (Section section : sections(path)) {
                if (section.label.equals("CERTIFICATE")) {
                    certificates.add((X509Certificate) CertificateFactory.getInstance("X.509")
                        .generateCertificate(new ByteArrayInputStream(section.der)));
                }
            }
        } catch (CertificateException error) {
            throw new ConfigException(path + " has an invalid certificate: " + error.getMessage());
        }
        if (certificates.isEmpty()) {
            throw new ConfigException(path + " contains no PEM certificate");
        }
        return certificates;
    }

    private static List<Section> sections(Path path) {
        String text = TextFile.read(path);
        List<Section> sections = new ArrayList<>();
        for (Matcher begin = BEGIN.matcher(text); begin.find();) {
            String label = begin.group(1);
            int end = text.indexOf("-----END " + label + "-----", begin.end());
            if (end < 0) {
                throw new ConfigException(path + " is truncated; copy it again");
            }
            String body = text.substring(begin.end(), end).replaceAll("\\s", "");
            if (label.startsWith("ENCRYPTED") || body.startsWith("Proc-Type:")) {
                throw new ConfigException(path + " has an encrypted private key; decrypt it");
            }
            try {
                sections.add(new Section(label, Base64.getDecoder().decode(body)));
            } catch (IllegalArgumentException error) {
                throw new ConfigException(path + " is not valid PEM; copy it again");
            }
        }
        return sections;
    }

    private static PrivateKey keyOf(X509Certificate certificate, List<Section> sections) {
        return sections.stream().filter(section -> section.label.endsWith("PRIVATE KEY"))
            .map(section -> keyOf(certificate, section)).flatMap(Optional::stream)
            .findFirst().orElse(null);
    }

    private static Optional<PrivateKey> keyOf(X509Certificate certificate, Section section) {
        String algorithm = certificate.getPublicKey().getAlgorithm();
        byte[] der = section.label.equals("PRIVATE KEY") ? section.der
            : toPkcs8(section.der, certificate.getPublicKey().getEncoded());
        try {
            PrivateKey key =
                KeyFactory.getInstance(algorithm).generatePrivate(new PKCS8EncodedKeySpec(der));
            Signature probe = Signature.getInstance(switch (algorithm) {
                case "RSA" -> "SHA256withRSA";
                case "EC" -> "SHA256withECDSA";
                default -> algorithm;
            });
            probe.initSign(key);
            probe.update((byte) 0);
            byte[] signature = probe.sign();
            probe.initVerify(certificate.getPublicKey());
            probe.update((byte) 0);
            return probe.verify(signature) ? Optional.of(key) : Optional.empty();
        } catch (GeneralSecurityException otherAlgorithm) {
            return Optional.empty();
        }
    }

    /** Wraps a PKCS #1 or SEC 1 key, with the algorithm identifier of its public key. */
    private static byte[] toPkcs8(byte[] key, byte[] publicKey) {
        int start = publicKey[1] < 0 ? 2 + (publicKey[1] & 0x7f) : 2;
        ByteArrayOutputStream content = new ByteArrayOutputStream();
        content.writeBytes(new byte[] {0x02, 1, 0});
        content.write(publicKey, start, 2 + (publicKey[start + 1] & 0x7f));
        content.writeBytes(der(0x04, key));
        return der(0x30, content.toByteArray());
    }

    private static byte[] der(int tag, byte[] content) {
        ByteArrayOutputStream output = new ByteArrayOutputStream();
        output.write(tag);
        if (content.length > 0xff) {
            output.write(0x82);
            output.write(content.length >> 8);
        } else if (content.length > 0x7f) {
            output.write(0x81);
        }
        output.write(content.length);
        output.writeBytes(content);
        return output.toByteArray();
    }
}
