package lockkeeper;

import java.io.IOException;
import java.net.Socket;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.Principal;
import java.security.PrivateKey;
import java.security.cert.CertificateException;
import java.security.cert.X509Certificate;
import java.util.List;
import java.util.stream.Stream;
import javax.net.ssl.KeyManager;
import javax.net.ssl.SNIHostName;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLEngine;
import javax.net.ssl.SSLParameters;
import javax.net.ssl.SSLSocket;
import javax.net.ssl.TrustManager;
import javax.net.ssl.TrustManagerFactory;
import javax.net.ssl.X509ExtendedKeyManager;
import javax.net.ssl.X509ExtendedTrustManager;

/** Performs TLS 1.3 handshakes. Certificate files are read again for every connection. */
final class Tls {
    /** The name in every server certificate that a cluster CA issues. */
    private static final String SERVER_NAME = "server.lockkeeper.internal";

    private Tls() { }

    /** Secures a connected socket and verifies the server. */
    static SSLSocket connect(Socket socket, Endpoint endpoint, Target target) throws IOException {
        AccessToken token = target.token();
        PemFiles files = token == null ? PemFiles.read(target.tls()) : null;
        boolean checksHost = token != null ? token.checksHost()
            : !files.authorities().stream().allMatch(PemFiles::isClusterAuthority);
        String name = checksHost ? endpoint.host() : SERVER_NAME;
        SSLSocket secured = (SSLSocket) context(token, files).getSocketFactory()
            .createSocket(socket, name, endpoint.port(), true);
        SSLParameters parameters = secured.getSSLParameters();
        parameters.setProtocols(new String[] {"TLSv1.3"});
        parameters.setApplicationProtocols(new String[] {"lockkeeper"});
        parameters.setEndpointIdentificationAlgorithm("HTTPS");
        if (token != null && !checksHost) {
            // During a CA rotation, this name selects the certificate from the token's CA.
            parameters.setServerNames(List.of(new SNIHostName(token.pin() + "." + SERVER_NAME)));
        }
        secured.setSSLParameters(parameters);
        secured.startHandshake();
        return secured;
    }

    private static SSLContext context(AccessToken token, PemFiles files) {
        try {
            SSLContext context = SSLContext.getInstance("TLSv1.3");
            KeyManager[] keys = files == null || files.key() == null ? new KeyManager[0]
                : new KeyManager[] {new ClientKey(files)};
            TrustManager trust = files == null ? new Pinned(token) : trusting(files.authorities());
            context.init(keys, new TrustManager[] {trust}, null);
            return context;
        } catch (GeneralSecurityException | IOException error) {
            throw new ConfigException("cannot set up TLS: " + error.getMessage());
        }
    }

    private static X509ExtendedTrustManager trusting(List<X509Certificate> authorities)
            throws GeneralSecurityException, IOException {
        KeyStore store = KeyStore.getInstance(KeyStore.getDefaultType());
        store.load(null, null);
        for (X509Certificate authority : authorities) {
            store.setCertificateEntry("ca" + store.size(), authority);
        }
        TrustManagerFactory factory = TrustManagerFactory.getInstance("PKIX");
        factory.init(store);
        return (X509ExtendedTrustManager) factory.getTrustManagers()[0];
    }

    /** Validates the server's chain and name, with the token's CA as the only trust anchor. */
    private static final class Pinned extends X509ExtendedTrustManager {
        private final AccessToken token;

        Pinned(AccessToken token) {
            this.token = token;
        }

        @Override
        public void checkServerTrusted(X509Certificate[] chain, String type, Socket socket)
                throws CertificateException {
            X509Certificate authority = Stream.of(chain).skip(1).filter(token::pins).findFirst()
                .orElseThrow(() -> new CertificateException("the certificate was issued by "
                    + chain[0].getIssuerX500Principal()
                    + "; the access token requires a different CA (" + token.pin() + ")"));
            try {
                trusting(List.of(authority)).checkServerTrusted(chain, type, socket);
            } catch (GeneralSecurityException | IOException error) {
                throw new CertificateException(error.getMessage(), error);
            }
        }

        @Override
        public void checkServerTrusted(X509Certificate[] chain, String type, SSLEngine engine)
                throws CertificateException {
            throw unsupported();
        }

        @Override
        public void checkServerTrusted(X509Certificate[] chain, String type)
                throws CertificateException {
            throw unsupported();
        }

        @Override
        public void checkClientTrusted(X509Certificate[] chain, String type, Socket socket)
                throws CertificateException {
            throw unsupported();
        }

        @Override
        public void checkClientTrusted(X509Certificate[] chain, String type, SSLEngine engine)
                throws CertificateException {
            throw unsupported();
        }

        @Override
        public void checkClientTrusted(X509Certificate[] chain, String type)
                throws CertificateException {
            throw unsupported();
        }

        @Override
        public X509Certificate[] getAcceptedIssuers() {
            return new X509Certificate[0];
        }

        private static CertificateException unsupported() {
            return new CertificateException("only servers on sockets can be verified");
        }
    }

    /** Presents the certificate whatever its issuer, so that the server can explain a rejection. */
    private static final class ClientKey extends X509ExtendedKeyManager {
        private static final String ALIAS = "client";

        private final PemFiles files;

        ClientKey(PemFiles files) {
            this.files = files;
        }

        @Override
        public String chooseClientAlias(String[] types, Principal[] issuers, Socket socket) {
            return List.of(types).contains(files.key().getAlgorithm()) ? ALIAS : null;
        }

        @Override
        public String[] getClientAliases(String type, Principal[] issuers) {
            return new String[] {ALIAS};
        }

        @Override
        public X509Certificate[] getCertificateChain(String alias) {
            return files.chain().toArray(new X509Certificate[0]);
        }

        @Override
        public PrivateKey getPrivateKey(String alias) {
            return files.key();
        }

        @Override
        public String chooseServerAlias(String type, Principal[] issuers, Socket socket) {
            return null;
        }

        @Override
        public String[] getServerAliases(String type, Principal[] issuers) {
            return new String[0];
        }
    }
}
