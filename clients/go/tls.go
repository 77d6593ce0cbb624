package lockkeeper

import (
	"bytes"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
)

const (
	tokenPrefix = "lk1_"
	// clusterServerName is in every server certificate that a cluster's own CA issues.
	clusterServerName = "server.lockkeeper.internal"
)

// tlsConfig returns the TLS settings for one of the target's addresses, or nil for plain HTTP.
func (t target) tlsConfig(address string) (*tls.Config, error) {
	host, _, _ := net.SplitHostPort(address)
	config := &tls.Config{
		MinVersion: tls.VersionTLS13, NextProtos: []string{"http/1.1"}, ServerName: host,
	}
	switch {
	case t.token != "" && t.tlsPath != "":
		return nil, errorf(ErrConfig, "use either an access token or TLS files, not both")
	case t.token != "":
		return config, trustToken(config, t.token)
	case t.tlsPath != "":
		return config, trustFiles(config, t.tlsPath)
	}
	return nil, nil
}

// parseToken decodes flags (1 byte), the CA fingerprint (16), the secret (16) and a checksum (3).
func parseToken(token string) (fingerprint []byte, checksHost bool, err error) {
	text, hasPrefix := strings.CutPrefix(token, tokenPrefix)
	data, err := base64.RawURLEncoding.DecodeString(text)
	if !hasPrefix || err != nil || len(text) != 48 || len(data) != 36 {
		return nil, false, errorf(ErrConfig,
			"an access token has 52 characters and starts with %q; copy it again", tokenPrefix)
	}
	if hash := sha256.Sum256(data[:33]); !bytes.HasPrefix(hash[:], data[33:]) {
		return nil, false, errorf(ErrConfig, "the access token has a wrong checksum; copy it again")
	}
	if data[0] > 1 {
		return nil, false, errorf(ErrConfig, "the access token requires a newer client")
	}
	return data[1:17], data[0] == 1, nil
}

func trustToken(config *tls.Config, token string) error {
	fingerprint, checksHost, err := parseToken(token)
	if err != nil {
		return err
	}
	name := config.ServerName
	if !checksHost {
		// During a CA rotation, this prefix selects the certificate from the token's CA.
		name = clusterServerName
		config.ServerName = fmt.Sprintf("%x.%s", fingerprint, name)
	}
	// The CA certificate arrives in the handshake, so the callback replaces the default check.
	config.InsecureSkipVerify = true
	config.VerifyConnection = func(state tls.ConnectionState) error {
		return verifyPinned(state.PeerCertificates, fingerprint, name)
	}
	return nil
}

func verifyPinned(chain []*x509.Certificate, fingerprint []byte, name string) error {
	roots, others := x509.NewCertPool(), x509.NewCertPool()
	for _, certificate := range chain[1:] {
		hash := sha256.Sum256(certificate.RawSubjectPublicKeyInfo)
		if bytes.HasPrefix(hash[:], fingerprint) {
			roots.AddCert(certificate)
		} else {
			others.AddCert(certificate)
		}
	}
	options := x509.VerifyOptions{DNSName: name, Roots: roots, Intermediates: others}
	if _, err := chain[0].Verify(options); err != nil {
		err = fmt.Errorf("%w (the access token requires the CA %x)", err, fingerprint)
		return &tls.CertificateVerificationError{UnverifiedCertificates: chain, Err: err}
	}
	return nil
}

func trustFiles(config *tls.Config, path string) error {
	read := readCombinedPEM
	if info, err := os.Stat(path); err == nil && info.IsDir() {
		read = readPEMDirectory
	}
	authorities, own, err := read(path)
	if err != nil {
		return err
	}
	checksHost := false
	config.RootCAs = x509.NewCertPool()
	for _, authority := range authorities {
		config.RootCAs.AddCert(authority)
		checksHost = checksHost || !isClusterCA(authority)
	}
	if !checksHost {
		config.ServerName = clusterServerName
	}
	// The certificate is sent whatever its issuer, so that the server can explain a rejection.
	config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		return &own, nil
	}
	return nil
}

func isClusterCA(certificate *x509.Certificate) bool {
	return strings.HasPrefix(certificate.Subject.CommonName, "Lockkeeper cluster ")
}

func readPEMDirectory(path string) ([]*x509.Certificate, tls.Certificate, error) {
	chain, key := filepath.Join(path, "tls.crt"), filepath.Join(path, "tls.key")
	own, err := tls.LoadX509KeyPair(chain, key)
	if err != nil && !(isMissing(chain) && isMissing(key)) {
		return nil, own, errorf(ErrConfig, "invalid client certificate in %s: %w", path, err)
	}
	authorities, _, err := readPEM(filepath.Join(path, "ca.crt"))
	return authorities, own, err
}

func isMissing(path string) bool {
	_, err := os.Stat(path)
	return errors.Is(err, fs.ErrNotExist)
}

// readCombinedPEM returns a file's CAs, and the certificate that matches its private key, if any.
func readCombinedPEM(path string) ([]*x509.Certificate, tls.Certificate, error) {
	all, text, err := readPEM(path)
	for i, leaf := range all {
		block := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: leaf.Raw})
		// The key in a cluster's file belongs to the CA, and is not a client's key.
		if own, err := tls.X509KeyPair(block, []byte(text)); err == nil && !isClusterCA(leaf) {
			others := append(all[:i], all[i+1:]...)
			for _, other := range others {
				own.Certificate = append(own.Certificate, other.Raw)
			}
			return others, own, nil
		}
	}
	return all, tls.Certificate{}, err
}

func readPEM(path string) (all []*x509.Certificate, text string, err error) {
	if text, err = readText(path); err != nil {
		return nil, "", err
	}
	for block, rest := pem.Decode([]byte(text)); block != nil; block, rest = pem.Decode(rest) {
		if strings.HasPrefix(block.Type, "ENCRYPTED") || block.Headers["Proc-Type"] != "" {
			return nil, "", errorf(ErrConfig, "%s has an encrypted private key; decrypt it", path)
		} else if block.Type != "CERTIFICATE" {
			continue
		}
		certificate, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, "", errorf(ErrConfig, "%s has an invalid certificate: %w", path, err)
		}
		all = append(all, certificate)
	}
	if len(all) == 0 {
		return nil, "", errorf(ErrConfig, "%s contains no PEM certificate", path)
	}
	return all, text, nil
}
