//go:build full

package integration

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	lk "lockkeeper"
	"lockkeeper/internal/process"
	"lockkeeper/lockkeepertest"
)

type secureServer struct {
	t                 *testing.T
	url, admin, files string
}

func startSecure(t *testing.T, files string, environment ...string) secureServer {
	// The path of t.TempDir can be too long for a Unix socket.
	data := must(os.MkdirTemp("", "lockkeeper"))
	t.Cleanup(func() { os.RemoveAll(data) })
	listen := freeAddresses(2)
	command := process.Lockkeeper("server", "--data-dir", data, "--tls", files,
		"--listen", listen[0], "--listen-peer", listen[1])
	command.Env = append(command.Env, environment...)
	process.Start(t, command)
	s := secureServer{t, "lockkeeper://" + listen[0], "unix:" + data + "/admin.sock", files}
	eventually(t, func() bool { return process.Lockkeeper("--url", s.admin, "ls").Run() == nil })
	return s
}

func startWithClusterCA(t *testing.T) secureServer {
	file := filepath.Join(t.TempDir(), "cluster.pem")
	process.Output(t, process.Lockkeeper("cert", "new", file))
	return startSecure(t, file)
}

// access runs `lockkeeper access`, and returns any access token that it prints.
func (s secureServer) access(args ...string) string {
	command := process.Lockkeeper(append([]string{"--url", s.admin, "access"}, args...)...)
	return regexp.MustCompile(`lk1_[\w-]+`).FindString(process.Output(s.t, command))
}

func TestAccessTokenAuthenticatesTheClient(t *testing.T) {
	server := startWithClusterCA(t)
	token, directory := server.access("token", "ci", "write", "a"), t.TempDir()
	client := connect(t, "lockkeeper://"+token+"@"+address(server.url))
	is(t, client.WithLock(ctx, "a", nothing), nil)
	is(t, client.KeepRunning(ctx, "b", nothing), lk.ErrDenied)
	hasNoSecrets(t, client)
	is(t, errOf(lk.Connect(server.url)), lk.ErrDenied)

	rotating := connect(t, server.url, lk.AccessTokenFile(write(t, directory, "token", token)))
	lease := lock(t, rotating, "a")
	write(t, directory, "token", server.access("token", "ci", "--only"))
	awaitRenewal(t, lease, time.Now().Add(10*time.Second))
	is(t, lease.Release(), nil)
	is(t, errOf(lk.Connect(server.url, lk.AccessToken(token))), lk.ErrDenied)
}

func TestAccessTokenIsSentOnlyToItsCluster(t *testing.T) {
	server := startWithClusterCA(t)
	token := lk.AccessToken(server.access("token", "ci", "write", "a"))
	is(t, errOf(lk.Connect(startWithClusterCA(t).url, token)), lk.ErrConfig)
	is(t, errOf(lk.Connect(lockkeepertest.Start(t).URL, token)), lk.ErrConfig)

	// The chain contains the token's CA, which has not signed the leaf.
	authority := process.Output(t, process.Lockkeeper("cert", "authority", server.files))
	leaf := issue("server.lockkeeper.internal", nil)
	chain := must(tls.X509KeyPair([]byte(leaf.pem+authority), []byte(leaf.keyPEM)))
	mock := httptest.NewUnstartedServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		t.Error("an unverified server received a request")
	}))
	mock.TLS = &tls.Config{Certificates: []tls.Certificate{chain}}
	mock.StartTLS()
	defer mock.Close()
	is(t, errOf(lk.Connect("lockkeeper://"+mock.Listener.Addr().String(), token)), lk.ErrConfig)
}

func TestClusterFileVerifiesTheServer(t *testing.T) {
	server := startWithClusterCA(t)
	is(t, errOf(lk.Connect(server.url, lk.TLS(server.files))), lk.ErrDenied)
	server.access("allow", "anyone", "write", "a")
	lock(t, connect(t, server.url+"?tls="+server.files), "a")
	other := write(t, t.TempDir(), "ca.pem", issue("other", nil).pem)
	is(t, errOf(lk.Connect(server.url, lk.TLS(other))), lk.ErrConfig)
}

func TestExternalCAChecksHostNamesAndClientCertificates(t *testing.T) {
	ca := issue("ca", nil)
	files, own := issue("localhost", ca).directory(t, ca), issue("batch", ca)
	server := startSecure(t, files, "LOCKKEEPER_TLS_PEER_NAME=localhost")
	server.access("allow", "dns:batch", "write", "a")
	byName := strings.Replace(server.url, "127.0.0.1", "localhost", 1)
	for _, option := range []lk.ClientOption{
		lk.TLS(own.directory(t, ca)),
		lk.TLS(write(t, t.TempDir(), "all.pem", ca.pem+own.keyPEM+own.pem)),
		lk.AccessToken(server.access("token", "ci", "write", "a")),
	} {
		is(t, lock(t, connect(t, byName, option), "a").Release(), nil)
		is(t, errOf(lk.Connect(server.url, option)), lk.ErrConfig)
	}
	is(t, errOf(lk.Connect(byName, lk.TLS(issue("other", ca).directory(t, ca)))), lk.ErrDenied)
}

type certificate struct {
	template    *x509.Certificate
	key         *ecdsa.PrivateKey
	pem, keyPEM string
}

// issue creates a certificate. Without an issuer, it is a self-signed CA.
func issue(name string, issuer *certificate) *certificate {
	c := &certificate{key: must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))}
	c.template = &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: name}, DNSNames: []string{name},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		IsCA: issuer == nil, BasicConstraintsValid: true,
	}
	if issuer == nil {
		issuer = c
	}
	encode := func(label string, der []byte) string {
		return string(pem.EncodeToMemory(&pem.Block{Type: label, Bytes: der}))
	}
	c.pem = encode("CERTIFICATE", must(x509.CreateCertificate(
		rand.Reader, c.template, issuer.template, c.key.Public(), issuer.key)))
	c.keyPEM = encode("PRIVATE KEY", must(x509.MarshalPKCS8PrivateKey(c.key)))
	return c
}

func (c *certificate) directory(t *testing.T, ca *certificate) string {
	directory := t.TempDir()
	write(t, directory, "ca.crt", ca.pem)
	write(t, directory, "tls.crt", c.pem)
	write(t, directory, "tls.key", c.keyPEM)
	return directory
}

func TestSetAboveItsSessionQuotaLeavesNoHandle(t *testing.T) {
	server := startWithClusterCA(t)
	token := server.access("token", "ci", "write", "*")
	server.access("quota", "ci", "--sessions", "3")
	client := connect(t, "lockkeeper://"+token+"@"+address(server.url), lk.TTL(longTTL))

	is(t, client.WithLocks(ctx, setOf(6), nothingInSet), lk.ErrFull)
	eventually(t, func() bool {
		return client.WithLocks(ctx, setOf(3), nothingInSet, lk.Wait(0)) == nil
	})
}
