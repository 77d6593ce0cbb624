package lockkeeper

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"time"
)

const maxResponseBytes = 4 << 20

// server is a connection pool for one address. A failure replaces it, even if the URL has only one
// address, because new connections through a load balancer may reach another server.
type server struct {
	target  target
	index   int
	address string
	baseURL string
	pool    *http.Transport
	queue   batchQueue
}

func newServer(t target, index int) *server {
	addresses := t.addresses
	if t.detour != "" {
		addresses = append(slices.Clip(addresses), t.detour)
	}
	index %= len(addresses)
	s := &server{target: t, index: index, address: addresses[index]}
	// The scheme is always http, because dial adds TLS itself.
	base := url.URL{Scheme: "http", Host: s.address, Path: "/api/v1/"}
	s.baseURL = base.String()
	// The number of connections is unlimited, so that waiters cannot delay releases.
	s.pool = &http.Transport{
		DialContext:            s.dial,
		MaxIdleConnsPerHost:    1024,
		IdleConnTimeout:        30 * time.Second, // Servers close idle connections after 60 s.
		MaxResponseHeaderBytes: 64 << 10,
		DisableCompression:     true,
	}
	return s
}

// dial reads the TLS files for each connection, so that it uses renewed certificates.
func (s *server) dial(ctx context.Context, _, _ string) (net.Conn, error) {
	config, err := s.target.tlsConfig(s.address)
	if err != nil {
		return nil, err
	}
	plain := &net.Dialer{Timeout: maxAttempt}
	if config == nil {
		return plain.DialContext(ctx, "tcp", s.address)
	}
	secure := tls.Dialer{NetDialer: plain, Config: config}
	return secure.DialContext(ctx, "tcp", s.address)
}

// post sends one request. It uses no proxy, and follows no redirect.
func (s *server) post(route string, body []byte, timeout time.Duration) *response {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, "POST", s.baseURL+route, bytes.NewReader(body))
	if err != nil {
		return s.unreachable(err)
	}
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set("Sec-Lockkeeper-Client", "go")
	if s.target.token != "" {
		request.Header.Set("Authorization", "Bearer "+s.target.token)
	}
	sentAt := time.Now()
	reply, err := s.pool.RoundTrip(request)
	if err != nil {
		return s.unreachable(err)
	}
	defer reply.Body.Close()
	data, err := io.ReadAll(io.LimitReader(reply.Body, maxResponseBytes))
	if err != nil {
		return s.unreachable(err)
	}
	var fields responseBody
	if json.Unmarshal(data, &fields) != nil {
		fields = responseBody{}
	}
	return s.classify(route, reply.StatusCode, fields, sentAt)
}
