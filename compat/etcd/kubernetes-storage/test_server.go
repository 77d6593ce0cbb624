// Package testserver replaces the package of the same name in k8s.io/apiserver. It starts the
// binary in SERVER_BIN for each test, instead of an embedded etcd.
package testserver

import (
	"bytes"
	"context"
	"net"
	"net/url"
	"os"
	"os/exec"
	"sync"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
)

// startMutex prevents parallel tests from choosing the same free ports.
var startMutex sync.Mutex

// NewTestConfig returns a configuration that a test may modify. RunEtcd uses only the directory and
// the progress notification interval.
func NewTestConfig(t testing.TB) *embed.Config {
	config := embed.NewConfig()
	config.Dir = t.TempDir()
	return config
}

// RunEtcd starts an empty server and returns a client for it.
func RunEtcd(t testing.TB, config *embed.Config) *kubernetes.Client {
	t.Helper()
	startMutex.Lock()
	defer startMutex.Unlock()
	if config == nil {
		config = NewTestConfig(t)
	}
	clientURL, peerURL := freeURLs(t)
	start(t, config, clientURL, peerURL)

	// The default backoff would delay each test by 1 s while its server starts.
	retry := backoff.Config{
		BaseDelay:  20 * time.Millisecond,
		Multiplier: 1.5,
		MaxDelay:   time.Second,
	}
	parameters := grpc.ConnectParams{Backoff: retry, MinConnectTimeout: 10 * time.Second}
	client, err := kubernetes.New(clientv3.Config{
		Endpoints:   []string{clientURL},
		DialOptions: []grpc.DialOption{grpc.WithConnectParams(parameters)},
		Logger:      zap.NewNop(),
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	if _, err := client.KV.Get(ctx, "ready"); err != nil {
		t.Fatalf("the server is not ready: %v", err)
	}
	client.KV = storagetesting.NewKVRecorder(client.KV)
	client.Kubernetes = storagetesting.NewKubernetesRecorder(client.Kubernetes)
	return client
}

func freeURLs(t testing.TB) (string, string) {
	var urls [2]string
	for i := range urls {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		defer listener.Close()
		urls[i] = (&url.URL{Scheme: "http", Host: listener.Addr().String()}).String()
	}
	return urls[0], urls[1]
}

func start(t testing.TB, config *embed.Config, clientURL, peerURL string) {
	if err := os.MkdirAll(config.Dir+"/data", 0o700); err != nil {
		t.Fatal(err)
	}

	server := exec.Command(os.Getenv("SERVER_BIN"),
		"--data-dir="+config.Dir+"/data",
		"--listen-client-urls="+clientURL,
		"--advertise-client-urls="+clientURL,
		"--listen-peer-urls="+peerURL,
		"--initial-advertise-peer-urls="+peerURL,
		"--initial-cluster=default="+peerURL)
	if interval := config.WatchProgressNotifyInterval; interval > 0 {
		server.Args = append(server.Args, "--watch-progress-notify-interval="+interval.String())
	}
	var log bytes.Buffer
	server.Env, server.Stderr = []string{}, &log
	if err := server.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		server.Process.Signal(syscall.SIGKILL)
		server.Wait()
		if t.Failed() {
			t.Logf("server log:\n%s", &log)
		}
	})
}
