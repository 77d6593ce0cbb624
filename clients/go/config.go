package lockkeeper

import (
	"cmp"
	"log/slog"
	"os"
	"os/user"
	"path/filepath"
	"strings"
	"time"
)

// ClientOption is an option of [Connect] and [ConnectLazy].
type ClientOption func(*config)

type config struct {
	ttl            time.Duration
	connectTimeout time.Duration
	// limitsWaiters means that connectTimeout also applies to calls that acquire a lock.
	limitsWaiters bool
	token         func() (string, error)
	tlsPath       string
	logger        func() *slog.Logger
}

// TTL sets how long a lock stays held after its last renewal. The default is 10 s, and the minimum
// is 1 s.
func TTL(ttl time.Duration) ClientOption { return func(c *config) { c.ttl = ttl } }

// ConnectTimeout sets how long any call waits for an available server. By default, a call that
// acquires a lock waits until 5 s after its [Wait] limit, and other calls wait for 10 s.
func ConnectTimeout(timeout time.Duration) ClientOption {
	return func(c *config) { c.connectTimeout, c.limitsWaiters = timeout, true }
}

// AccessToken sets the access token, which also enables TLS.
func AccessToken(token string) ClientOption {
	return func(c *config) {
		c.token = func() (string, error) { return strings.TrimSpace(token), nil }
	}
}

// AccessTokenFile reads the access token from a file, and rereads it after a failed request.
func AccessTokenFile(path string) ClientOption {
	return func(c *config) { c.token = func() (string, error) { return readLine(path) } }
}

// TLS sets the trusted CAs and an optional client certificate. The path is a PEM file, or a
// directory with ca.crt and optionally tls.crt and tls.key.
func TLS(path string) ClientOption { return func(c *config) { c.tlsPath = path } }

// Logger sets the destination of warnings. The default is [slog.Default].
func Logger(logger *slog.Logger) ClientOption {
	return func(c *config) {
		c.logger = func() *slog.Logger { return cmp.Or(logger, slog.Default()) }
	}
}

// load reads and validates the URL and the credentials.
func (c *config) load(url string) (target, error) {
	t, err := parseURL(url)
	if err != nil {
		return t, err
	}
	if c.token != nil {
		if t.token, err = c.token(); err != nil {
			return t, err
		} else if t.token == "" {
			return t, errorf(ErrConfig, "the access token is empty")
		}
	}
	t.tlsPath = cmp.Or(c.tlsPath, t.tlsPath)
	_, err = t.tlsConfig(t.addresses[0])
	return t, err
}

// interval is the time between renewals, and the longest wait of one request.
func (c *config) interval() time.Duration { return min(c.ttl/5, 2*time.Second) }

const sessionIDLength = 16

// describeProcess returns the body of `open`, which identifies the client to operators.
func describeProcess(ttl time.Duration) []byte {
	fields := map[string]any{"pid": os.Getpid(), "ttl_ms": ttl.Milliseconds()}
	fields["host"], _ = os.Hostname()
	if account, err := user.Current(); err == nil {
		fields["user"] = account.Username
	}
	if len(os.Args) > 0 {
		fields["program"] = filepath.Base(os.Args[0])
	}
	// With this label, `lockkeeper explain` finds a wait for the enclosing command's lock.
	if parent := os.Getenv("LOCKKEEPER_SESSION"); len(parent) == sessionIDLength {
		fields["labels"] = map[string]string{"parent": parent}
	}
	return mustMarshal(fields)
}
