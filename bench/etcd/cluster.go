package main

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	serverCount     = 3
	connectionCount = 16
)

// cluster is three durable servers on loopback, and connections that are spread over them.
type cluster struct {
	directory string
	servers   []*exec.Cmd
	clients   []*clientv3.Client
}

// freeURLs returns URLs with distinct free ports.
func freeURLs(count int) (urls []string) {
	for range count {
		listener := must(net.Listen("tcp", "127.0.0.1:0"))
		defer listener.Close()
		urls = append(urls, "http://"+listener.Addr().String())
	}
	return urls
}

// startCluster starts a program under the name etcd, and waits until all its servers answer.
func startCluster(program string) *cluster {
	c := &cluster{directory: must(os.MkdirTemp("", "etcd-load-"))}
	urls := freeURLs(2 * serverCount)
	clientURLs, peerURLs := urls[:serverCount], urls[serverCount:]
	var members []string
	for i, url := range peerURLs {
		members = append(members, fmt.Sprintf("n%d=%s", i, url))
	}
	for i := range serverCount {
		name := fmt.Sprintf("n%d", i)
		server := exec.Command(program, "--name", name, "--data-dir", filepath.Join(c.directory, name),
			"--listen-client-urls", clientURLs[i], "--advertise-client-urls", clientURLs[i],
			"--listen-peer-urls", peerURLs[i], "--initial-advertise-peer-urls", peerURLs[i],
			"--initial-cluster", strings.Join(members, ","), "--log-level", "error")
		server.Args[0] = "etcd"
		server.Stderr = must(os.Create(filepath.Join(c.directory, name+".log")))
		server.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
		check(server.Start())
		c.servers = append(c.servers, server)
	}
	ready, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	for i := range connectionCount {
		config := clientv3.Config{Endpoints: []string{clientURLs[i%serverCount]}, Logger: zap.NewNop()}
		client := must(clientv3.New(config))
		must(client.Get(ready, "ready"))
		c.clients = append(c.clients, client)
	}
	return c
}

func (c *cluster) stop() {
	for _, client := range c.clients {
		client.Close()
	}
	for _, server := range c.servers {
		server.Process.Kill()
		server.Wait()
	}
	check(os.RemoveAll(c.directory))
}

func (c *cluster) client(worker int) *clientv3.Client {
	return c.clients[worker%len(c.clients)]
}

// statField returns a field of /proc/PID/stat, numbered as proc(5) does.
func statField(pid, field int) float64 {
	stat := string(must(os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))))
	afterName := strings.Fields(stat[strings.LastIndex(stat, ")")+1:])
	return must(strconv.ParseFloat(afterName[field-3], 64))
}

// processorMicros returns the user and system time of a process; Linux counts it in ticks of 10 ms.
func processorMicros(pid int) float64 {
	return (statField(pid, 14) + statField(pid, 15)) * 10_000
}

// sum adds up a figure of all servers.
func (c *cluster) sum(of func(pid int) float64) (sum float64) {
	for _, server := range c.servers {
		sum += of(server.Process.Pid)
	}
	return sum
}
