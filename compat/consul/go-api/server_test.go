// Replaces the test helpers of Consul's Go client, so that each test starts a Lockkeeper server.
package api

import (
	"crypto/rand"
	"net"
	"os"
	"os/exec"
	"testing"
	"time"

	"github.com/hashicorp/consul/sdk/testutil"
)

type lockkeeperServer struct {
	Config struct{ NodeName, NodeID, Bind, Version string }
}

// Stop does nothing, because the server stops when the test ends.
func (*lockkeeperServer) Stop() error { return nil }

// WaitForSerfCheck does nothing, because that check always passes.
func (*lockkeeperServer) WaitForSerfCheck(testutil.TestingTB) {}

func makeClient(t *testing.T) (*Client, *lockkeeperServer) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	address := listener.Addr().String()
	_ = listener.Close()
	process := exec.Command(os.Getenv("LOCKKEEPER"), "dev", "--listen", "127.0.0.1:0", "--consul", address)
	if err := process.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = process.Process.Signal(os.Interrupt)
		_ = process.Wait()
	})
	client, err := NewClient(&Config{Address: address})
	if err != nil {
		t.Fatal(err)
	}
	server := &lockkeeperServer{}
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(50 * time.Millisecond) {
		if server.Config.NodeName, err = client.Agent().NodeName(); err == nil {
			return client, server
		}
		if time.Now().After(deadline) {
			t.Fatal(err)
		}
	}
}

func makeClientWithoutConnect(t *testing.T) (*Client, *lockkeeperServer) { return makeClient(t) }

func testKey() string { return rand.Text() }
