// This program checks an etcd API server through the official Go client. Start it through run.sh.
//
// SERVER_BIN names the server binary. CHECKS, a regular expression, selects the checks to run.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

// T provides a check with its own client, deadline and key prefix.
type T struct {
	ctx context.Context
	c   *clientv3.Client
	p   string
	end []func()
	bad bool // Set before the cleanup functions run.
}

type check struct {
	name  string
	limit time.Duration
	f     func(*T)
}

type failure string

var (
	checks   []check
	endpoint string // The URL of the server that most checks share.
)

// knownDifferences maps checks to the error with which they may fail. Each one is listed in
// docs/reference/etcd-api.md.
var knownDifferences = map[string]string{
	"naming/endpoints-and-resolver": "PROTOCOL_ERROR",
}

func add(name string, f func(*T)) { checks = append(checks, check{name, time.Minute, f}) }
func slow(name string, limit time.Duration, f func(*T)) {
	checks = append(checks, check{name, limit, f})
}

func where() string {
	for i := 2; i < 12; i++ {
		_, file, line, ok := runtime.Caller(i)
		if ok && filepath.Base(file) != "main.go" {
			return fmt.Sprintf(" [%s:%d]", filepath.Base(file), line)
		}
	}
	return ""
}

func fatal(format string, a ...any) { panic(failure(fmt.Sprintf(format, a...) + where())) }

func ok(err error) {
	if err != nil {
		fatal("error: %v", err)
	}
}

func must[V any](v V, err error) V {
	if err != nil {
		fatal("error: %v", err)
	}
	return v
}

func eq[V comparable](what string, got, want V) {
	if got != want {
		fatal("%s: got %v, want %v", what, got, want)
	}
}

func yes(what string, cond bool) {
	if !cond {
		fatal("assertion failed: %s", what)
	}
}

// is fails unless err matches want.
func is(err, want error) {
	if !errors.Is(err, want) {
		fatal("got error %v, want %v", err, want)
	}
}

func (t *T) k(s string) string { return t.p + s }

func (t *T) put(k, v string, o ...clientv3.OpOption) int64 {
	return must(t.c.Put(t.ctx, t.k(k), v, o...)).Header.Revision
}

func (t *T) get(k string, o ...clientv3.OpOption) *clientv3.GetResponse {
	return must(t.c.Get(t.ctx, t.k(k), o...))
}

// keys returns the keys without the check's prefix, separated by spaces.
func (t *T) keys(r *clientv3.GetResponse) string {
	var s []string
	for _, kv := range r.Kvs {
		s = append(s, strings.TrimPrefix(string(kv.Key), t.p))
	}
	return strings.Join(s, " ")
}

func dial(user, password string) (*clientv3.Client, error) {
	return clientv3.New(
		clientv3.Config{
			Endpoints:   []string{endpoint},
			DialTimeout: 5 * time.Second,
			Username:    user,
			Password:    password,
			Logger:      zap.NewNop(),
		},
	)
}

// client returns an additional client, which is closed after the check.
func (t *T) client() *clientv3.Client {
	c := must(dial("", ""))
	t.end = append(t.end, func() { c.Close() })
	return c
}

// raw returns a plain gRPC connection, which does not translate errors.
func (t *T) raw() *grpc.ClientConn {
	c := must(
		grpc.NewClient(
			strings.TrimPrefix(endpoint, "http://"),
			grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithDefaultCallOptions(
				grpc.MaxCallRecvMsgSize(1<<30),
				grpc.MaxCallSendMsgSize(1<<30),
			),
		),
	)
	t.end = append(t.end, func() { c.Close() })
	return c
}

func (t *T) cleanUp() {
	for i := len(t.end) - 1; i >= 0; i-- {
		t.end[i]()
	}
}

func run(ch check, n int) (verdict, why string) {
	type outcome struct{ verdict, why string }
	out := make(chan outcome, 1)
	ctx, cancel := context.WithTimeout(context.Background(), ch.limit)
	defer cancel()
	go func() {
		t := &T{ctx: ctx, p: fmt.Sprintf("compat/%03d/", n)}
		defer func() {
			r := recover()
			t.bad = r != nil
			t.cleanUp()
			if t.c != nil {
				t.c.Close()
			}
			switch r := r.(type) {
			case nil:
				out <- outcome{"ok", ""}
			case failure:
				out <- outcome{"FAILED", string(r)}
			default:
				out <- outcome{"FAILED", fmt.Sprintf("panic: %v%s", r, where())}
			}
		}()
		c, err := dial("", "")
		ok(err)
		t.c = c
		ch.f(t)
	}()
	select {
	case o := <-out:
		return o.verdict, o.why
	case <-time.After(ch.limit + 5*time.Second):
		return "FAILED", "still running after its deadline"
	}
}

func runChecks() (passed, failed int) {
	selected := regexp.MustCompile(os.Getenv("CHECKS"))
	for i, ch := range checks {
		if !selected.MatchString(ch.name) {
			continue
		}
		verdict, why := run(ch, i)
		known, isKnown := knownDifferences[ch.name]
		switch {
		case verdict == "ok":
			passed++
		case isKnown && strings.Contains(why, known):
			verdict = "known difference"
		default:
			failed++
		}
		fmt.Println(verdict, ch.name, strings.ReplaceAll(why, "\n", " "))
	}
	return passed, failed
}

func main() {
	kvChecks()
	txnChecks()
	watchChecks()
	leaseChecks()
	concurrencyChecks()
	wrapperChecks()
	serviceChecks()
	gatewayChecks()
	errorChecks()
	adminChecks()
	restartChecks()
	authChecks()

	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	shared := &T{ctx: ctx}
	s, _ := shared.server(300)
	cancel()
	endpoint = "http://127.0.0.1:" + s.port
	passed, failed := runChecks()
	shared.bad = failed > 0
	shared.cleanUp()
	fmt.Printf("PASSED %d FAILED %d\n", passed, failed)
	if failed > 0 {
		os.Exit(1)
	}
}
