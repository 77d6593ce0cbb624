// Package cluster starts durable Consul or Lockkeeper servers on loopback.
package cluster

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/hashicorp/consul/api"
)

// Cluster is a set of servers that run the same program.
type Cluster struct {
	IsConsul  bool // False for Lockkeeper.
	Servers   []*Server
	directory string
}

// Server is one member of a cluster. It keeps its ports and data across restarts.
type Server struct {
	Address string // The host and port of the HTTP API.
	Client  *api.Client

	httpPort  int
	raftPort  int
	extraPort int // Consul's gossip port, or Lockkeeper's native port.
	command   []string
	directory string
	process   *exec.Cmd
}

// Start runs size servers of a consul or lockkeeper binary, and waits until all accept writes.
// The data and logs are stored in a new temporary directory.
func Start(program string, size int) (*Cluster, error) {
	version, err := exec.Command(program, "--version").Output()
	if err != nil {
		return nil, fmt.Errorf("cannot run %q: %w", program, err)
	}
	c := &Cluster{IsConsul: bytes.HasPrefix(version, []byte("Consul"))}
	if c.directory, err = os.MkdirTemp("", "consul-cluster-"); err != nil {
		return nil, err
	}
	if err := c.start(program, size); err != nil {
		c.Kill()
		return nil, fmt.Errorf("cannot start the cluster (logs: %s): %w", c.directory, err)
	}
	return c, nil
}

func (c *Cluster) start(program string, size int) error {
	ports, err := freePorts(3 * size)
	if err != nil {
		return err
	}
	for i := range size {
		s := &Server{httpPort: ports[3*i], raftPort: ports[3*i+1], extraPort: ports[3*i+2]}
		s.Address = loopback(s.httpPort)
		s.directory = filepath.Join(c.directory, strconv.Itoa(i+1))
		if s.Client, err = api.NewClient(&api.Config{Address: s.Address}); err != nil {
			return err
		}
		c.Servers = append(c.Servers, s)
	}
	for i, s := range c.Servers {
		arguments := c.lockkeeperArguments
		if c.IsConsul {
			arguments = c.consulArguments
		}
		if s.command, err = arguments(i+1, s); err != nil {
			return err
		}
		s.command = append([]string{program}, s.command...)
		if err := s.Start(); err != nil {
			return err
		}
	}
	return c.WaitUntilReady()
}

// NativeAddress returns the host and port of a Lockkeeper server's own protocol and HTTP API.
func (s *Server) NativeAddress() string {
	return loopback(s.extraPort)
}

func (c *Cluster) lockkeeperArguments(id int, s *Server) ([]string, error) {
	if err := os.MkdirAll(s.directory, 0o700); err != nil {
		return nil, err
	}

	var members []string
	for i, member := range c.Servers {
		members = append(members, fmt.Sprintf("%d=%s", i+1, loopback(member.raftPort)))
	}
	return []string{
		"server", "--id", strconv.Itoa(id), "--cluster", strings.Join(members, ","),
		"--listen", loopback(s.extraPort), "--listen-peer", loopback(s.raftPort),
		"--consul", s.Address, "--data-dir", s.directory, "--insecure",
	}, nil
}

func (c *Cluster) consulArguments(id int, s *Server) ([]string, error) {
	type object = map[string]any
	peers := []string{}
	for _, member := range c.Servers {
		if member != s {
			peers = append(peers, loopback(member.extraPort))
		}
	}
	config, err := json.Marshal(object{
		"server": true, "bootstrap_expect": len(c.Servers), "node_name": fmt.Sprint("consul-", id),
		"data_dir": s.directory, "bind_addr": "127.0.0.1", "log_level": "warn",
		"retry_join": peers, "retry_interval": "1s", "disable_update_check": true,
		"connect": object{"enabled": false},
		// Consul recommends this value for production.
		"performance": object{"raft_multiplier": 1},
		// All clients have the same address, and the default is 200.
		"limits": object{"http_max_conns_per_client": 10_000},
		"ports": object{
			"http": s.httpPort, "server": s.raftPort, "serf_lan": s.extraPort,
			"serf_wan": -1, "dns": -1, "grpc": -1, "grpc_tls": -1,
		},
	})
	if err != nil {
		return nil, err
	}
	file := s.directory + ".json"
	return []string{"agent", "-config-file", file}, os.WriteFile(file, config, 0o600)
}

// WaitUntilReady waits until every server knows all its peers and can create a session.
func (c *Cluster) WaitUntilReady() error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	for _, s := range c.Servers {
		for err := c.probe(ctx, s); err != nil; err = c.probe(ctx, s) {
			if ctx.Err() != nil {
				return fmt.Errorf("%s is not ready after 60 s: %w", s.Address, err)
			}
			time.Sleep(50 * time.Millisecond)
		}
	}
	return nil
}

func (c *Cluster) probe(ctx context.Context, s *Server) error {
	options := new(api.WriteOptions).WithContext(ctx)
	session, _, err := s.Client.Session().Create(nil, options)
	if err != nil {
		return err
	}
	if _, err := s.Client.Session().Destroy(session, options); err != nil {
		return err
	}
	peers, err := s.Client.Status().Peers()
	if err == nil && len(peers) != len(c.Servers) {
		return fmt.Errorf("the server knows only the peers %v", peers)
	}
	return err
}

// Leader returns the server that observer reports as the leader, or nil.
func (c *Cluster) Leader(observer *Server) *Server {
	address, err := observer.Client.Status().Leader()
	if err != nil {
		return nil
	}
	for _, s := range c.Servers {
		if address == loopback(s.raftPort) || address == s.Address {
			return s
		}
	}
	return nil
}

// Kill kills all servers.
func (c *Cluster) Kill() {
	for _, s := range c.Servers {
		s.Kill()
	}
}

// Close kills all servers. It removes their data and logs, unless the caller has failed.
func (c *Cluster) Close(hasFailed bool) {
	c.Kill()
	if hasFailed {
		fmt.Fprintln(os.Stderr, "server logs:", c.directory)
	} else if err := os.RemoveAll(c.directory); err != nil {
		fmt.Fprintln(os.Stderr, err)
	}
}

// Start starts a server that is not running.
func (s *Server) Start() error {
	log, err := os.OpenFile(s.directory+".log", os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	process := exec.Command(s.command[0], s.command[1:]...)
	process.Stdout, process.Stderr = log, log
	process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := process.Start(); err != nil {
		return err
	}
	s.process = process
	return nil
}

// Kill sends SIGKILL to the server if it is running, and waits for it to exit.
func (s *Server) Kill() {
	if s.process != nil {
		_ = s.process.Process.Kill()
		_ = s.process.Wait()
		s.process = nil
	}
}

// PID returns the process ID of a running server.
func (s *Server) PID() int { return s.process.Process.Pid }

func loopback(port int) string { return fmt.Sprint("127.0.0.1:", port) }
