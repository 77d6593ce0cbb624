package lockkeeper

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"sync/atomic"
	"time"
)

const maxResponseBytes = 4 << 20

// server is a connection pool for one address. A failure replaces it, even if the URL has only one
// address, because new connections through a load balancer may reach another server.
type server struct {
	target target
	// turn counts the failovers. It selects an address of the URL, and one of its host's addresses.
	turn, index int
	address     string
	baseURL     string
	pool        *http.Transport
	// isAlone means that the URL leads to no other address. Only then is answeredAt recorded.
	isAlone    atomic.Bool
	answeredAt atomic.Pointer[time.Time]
}

func newServer(t target, turn int) *server {
	addresses := t.addresses
	if t.detour != "" {
		addresses = append(slices.Clip(addresses), t.detour)
	}
	index := turn % len(addresses)
	s := &server{target: t, turn: turn, index: index, address: addresses[index]}
	// The scheme is always http, because dial adds TLS itself.
	base := url.URL{Scheme: "http", Host: s.address, Path: "/api/v1/"}
	s.baseURL = base.String()
	// The number of connections is unlimited, so that waiters cannot delay releases.
	s.pool = &http.Transport{
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return s.dial(ctx, turn/len(addresses))
		},
		MaxIdleConnsPerHost:    1024,
		IdleConnTimeout:        30 * time.Second, // Servers close idle connections after 60 s.
		MaxResponseHeaderBytes: 64 << 10,
		DisableCompression:     true,
	}
	return s
}

func (s *server) markAnswered() {
	if s.isAlone.Load() {
		now := time.Now()
		s.answeredAt.Store(&now)
	}
}

func (s *server) hasAnsweredWithin(duration time.Duration) bool {
	at := s.answeredAt.Load()
	return at != nil && time.Since(*at) < duration
}

// dial starts with another of the host's addresses in each round of failovers. It reads the TLS
// files for each connection, so that it uses renewed certificates.
func (s *server) dial(ctx context.Context, round int) (conn net.Conn, err error) {
	config, err := s.target.tlsConfig(s.address)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, maxAttempt)
	defer cancel()
	host, port, _ := net.SplitHostPort(s.address)
	ips, err := net.DefaultResolver.LookupHost(ctx, host)
	s.isAlone.Store(len(ips) == 1 && len(s.target.addresses) == 1)
	// The order of a DNS response can change with every query.
	slices.Sort(ips)
	dial := new(net.Dialer).DialContext
	if config != nil {
		dial = (&tls.Dialer{Config: config}).DialContext
	}
	for i := range ips {
		conn, err = dial(ctx, "tcp", net.JoinHostPort(ips[(round+i)%len(ips)], port))
		if failure, ok := errors.AsType[*net.OpError](err); !ok || failure.Op != "dial" {
			break
		}
	}
	return conn, err
}

// post sends one request. It uses no proxy, and follows no redirect.
func (s *server) post(ctx context.Context, route string, body []byte) *response {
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
	r := &response{from: s, status: reply.StatusCode, sentAt: sentAt}
	r.handleStart = reply.Header.Get(handleStartHeader)
	if json.Unmarshal(data, &r.responseBody) != nil {
		r.responseBody = responseBody{}
	}
	r.classify(route)
	return r
}
