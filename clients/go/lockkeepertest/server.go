// Package lockkeepertest starts a real Lockkeeper server for a test.
package lockkeepertest

import (
	"encoding/json"
	"strings"
	"testing"

	"lockkeeper"
	"lockkeeper/internal/process"
)

// Server is a `lockkeeper dev` process on a free loopback port. Its methods fail the test on error.
type Server struct {
	// URL is the argument for [lockkeeper.Connect].
	URL string
	t   testing.TB
}

// Start starts a server, which stops at the end of the test. The binary is the one in the
// environment variable LOCKKEEPER_BIN, or lockkeeper on the PATH.
func Start(t testing.TB) *Server {
	t.Helper()
	command := process.Lockkeeper("dev", "--listen", "127.0.0.1:0")
	if command.Err != nil {
		t.Fatalf("%v; put the lockkeeper binary on the PATH, or set LOCKKEEPER_BIN", command.Err)
	}
	command.Env = append(command.Env, "TMPDIR="+t.TempDir())
	line := process.Start(t, command).Await(t, `lockkeeper://\S+\n`)
	return &Server{URL: strings.TrimSpace(line), t: t}
}

// NewClient returns a client, which is closed at the end of the test.
func (s *Server) NewClient(options ...lockkeeper.ClientOption) *lockkeeper.Client {
	s.t.Helper()
	client, err := lockkeeper.Connect(s.URL, options...)
	if err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() { client.Close() })
	return client
}

// Run runs the lockkeeper command against the server, and returns its output.
func (s *Server) Run(args ...string) string {
	s.t.Helper()
	return process.Output(s.t, process.Lockkeeper(append([]string{"--url", s.URL}, args...)...))
}

// LoseLock force-releases a lock. Its holders notice the loss at their next renewal, within 2 s.
func (s *Server) LoseLock(name string) {
	s.t.Helper()
	var lock struct{ Holders []struct{ Token json.Number } }
	if err := json.Unmarshal([]byte(s.Run("-o", "json", "who", "--", name)), &lock); err != nil {
		s.t.Fatal(err)
	} else if len(lock.Holders) == 0 {
		s.t.Fatalf("cannot lose %q, because it is not held", name)
	}
	for _, holder := range lock.Holders {
		s.Run("unlock", "--if-token", holder.Token.String(), "--now", "--yes", "--", name)
	}
}
