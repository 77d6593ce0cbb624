package main

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
	"google.golang.org/grpc/metadata"
)

// server is a server process that can be stopped and restarted.
type server struct {
	port, peerPort, dir string
	tokenTTL            int
	cmd                 *exec.Cmd
	log                 *os.File
}

func (s *server) start() {
	clientURL, peerURL := "http://127.0.0.1:"+s.port, "http://127.0.0.1:"+s.peerPort
	s.cmd = exec.Command(os.Getenv("SERVER_BIN"),
		"--data-dir="+s.dir+"/data",
		"--listen-client-urls="+clientURL,
		"--advertise-client-urls="+clientURL,
		"--listen-peer-urls="+peerURL,
		"--initial-advertise-peer-urls="+peerURL,
		"--initial-cluster=default="+peerURL,
		"--watch-progress-notify-interval=1s",
		fmt.Sprint("--auth-token-ttl=", s.tokenTTL))
	s.cmd.Stdout, s.cmd.Stderr = s.log, s.log
	ok(s.cmd.Start())
}

func (s *server) stop(sig os.Signal) {
	if s.cmd == nil {
		return
	}
	s.cmd.Process.Signal(sig)
	done := make(chan struct{})
	go func() { s.cmd.Wait(); close(done) }()
	select {
	case <-done:
	case <-time.After(10 * time.Second):
		s.cmd.Process.Kill()
		<-done
		s.cmd = nil
		fatal("the server did not exit within 10 s of signal %q", sig)
	}
	s.cmd = nil
}

func (t *T) server(tokenTTL int) (*server, *clientv3.Client) {
	a, b := must(net.Listen("tcp", "127.0.0.1:0")), must(net.Listen("tcp", "127.0.0.1:0"))
	port := func(l net.Listener) string { return fmt.Sprint(l.Addr().(*net.TCPAddr).Port) }
	dir := must(os.MkdirTemp("", "lockkeeper-etcd-go-"))
	s := &server{port: port(a), peerPort: port(b), dir: dir, tokenTTL: tokenTTL}
	a.Close()
	b.Close()
	ok(os.Mkdir(s.dir+"/data", 0o700))
	s.log = must(os.Create(s.dir + "/log"))
	t.end = append(t.end, func() {
		defer s.log.Close()
		s.stop(syscall.SIGKILL)
		if t.bad {
			fmt.Println("the server's log and data are kept in", s.dir)
		} else {
			os.RemoveAll(s.dir)
		}
	})
	s.start()
	c := must(
		clientv3.New(
			clientv3.Config{
				Endpoints:   []string{"127.0.0.1:" + s.port},
				DialTimeout: 30 * time.Second,
				Logger:      zap.NewNop(),
			},
		),
	)
	t.end = append(t.end, func() { c.Close() })
	must(c.Get(t.ctx, "x"))
	return s, c
}

func restartChecks() {
	for _, how := range []struct {
		name string
		sig  os.Signal
	}{{"terminated", syscall.SIGTERM}, {"killed", syscall.SIGKILL}} {
		slow("restart/data-survives-"+how.name, 60*time.Second, func(t *T) {
			s, c := t.server(300)
			l := must(c.Grant(t.ctx, 600))
			must(c.Put(t.ctx, "a", "1"))
			r := must(c.Put(t.ctx, "a", "2", clientv3.WithLease(l.ID))).Header.Revision
			must(c.Put(t.ctx, "gone", "1"))
			last := must(c.Delete(t.ctx, "gone")).Header.Revision
			must(c.Compact(t.ctx, r))
			before := must(c.MemberList(t.ctx))
			s.stop(how.sig)
			s.start()
			g := must(c.Get(t.ctx, "a"))
			eq("revision", g.Header.Revision, last)
			eq("value and version", fmt.Sprintf("%s %d", g.Kvs[0].Value, g.Kvs[0].Version), "2 2")
			eq("lease of the key", g.Kvs[0].Lease, int64(l.ID))
			eq("deleted key", must(c.Get(t.ctx, "gone")).Count, 0)
			eq(
				"history",
				string(must(c.Get(t.ctx, "gone", clientv3.WithRev(last-1))).Kvs[0].Value),
				"1",
			)
			_, err := c.Get(t.ctx, "a", clientv3.WithRev(r-1))
			is(err, rpctypes.ErrCompacted)
			ttl := must(c.TimeToLive(t.ctx, l.ID, clientv3.WithAttachedKeys()))
			yes("lease and its keys", ttl.TTL > 500 && len(ttl.Keys) == 1)
			eq("member id", must(c.MemberList(t.ctx)).Members[0].ID, before.Members[0].ID)
			must(c.Revoke(t.ctx, l.ID))
			eq("revoke still finds the key", must(c.Get(t.ctx, "a")).Count, 0)
		})
	}
	slow("restart/clients-recover", 60*time.Second, func(t *T) {
		s, c := t.server(300)
		wc := c.Watch(t.ctx, "a", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		next(wc)
		ses := must(concurrency.NewSession(c, concurrency.WithTTL(20)))
		m := concurrency.NewMutex(ses, "lock")
		ok(m.Lock(t.ctx))
		must(c.Put(t.ctx, "a", "1"))
		eq("before", t.events(wc, 1), "PUT a=1")
		s.stop(syscall.SIGKILL)
		s.start()
		must(c.Get(t.ctx, "a")) // The client retries a read until the server is back.
		must(c.Put(t.ctx, "a", "2"))
		eq("the watch resumes without a gap or a repeat", t.events(wc, 1), "PUT a=2")
		yes("the lock is still held", must(c.Txn(t.ctx).If(m.IsOwner()).Commit()).Succeeded)
		select {
		case <-ses.Done():
			fatal("the session ended")
		default:
		}
		ok(m.Unlock(t.ctx))
	})
	slow("restart/acknowledged-writes-survive-a-kill", 90*time.Second, func(t *T) {
		s, c := t.server(300)
		for round := 0; round < 3; round++ {
			acked := make(chan int, 1)
			go func() {
				n := 0
				for i := 0; i < 100000; i++ {
					if _, err := c.Put(t.ctx, fmt.Sprintf("r%d/%06d", round, i),
						strings.Repeat("x", 100)); err != nil {
						break
					}
					n++
				}
				acked <- n
			}()
			time.Sleep(700 * time.Millisecond)
			s.stop(syscall.SIGKILL)
			n := <-acked
			s.start()
			got := must(
				c.Get(
					t.ctx,
					fmt.Sprintf("r%d/", round),
					clientv3.WithPrefix(),
					clientv3.WithCountOnly(),
				),
			).Count
			yes(
				fmt.Sprintf("round %d: %d acknowledged, %d stored", round, n, got),
				got >= int64(n) && got <= int64(n)+1 && n > 0,
			)
		}
	})
	slow("restart/expired-auth-token-is-renewed", 60*time.Second, func(t *T) {
		s, c := t.server(2)
		must(c.UserAdd(t.ctx, "root", "r"))
		must(c.RoleAdd(t.ctx, "root"))
		must(c.UserGrantRole(t.ctx, "root", "root"))
		must(c.AuthEnable(t.ctx))
		root := must(
			clientv3.New(
				clientv3.Config{
					Endpoints:   []string{"127.0.0.1:" + s.port},
					DialTimeout: 10 * time.Second,
					Username:    "root",
					Password:    "r",
					Logger:      zap.NewNop(),
				},
			),
		)
		defer root.Close()
		must(root.Put(t.ctx, "a", "1"))
		r := must(
			pb.NewAuthClient(c.ActiveConnection()).
				Authenticate(t.ctx, &pb.AuthenticateRequest{Name: "root", Password: "r"}),
		)
		time.Sleep(4500 * time.Millisecond)
		_, err := pb.NewKVClient(c.ActiveConnection()).
			Range(metadata.AppendToOutgoingContext(t.ctx, "token", r.Token),
				&pb.RangeRequest{Key: []byte("a")})
		is(rpctypes.Error(err), rpctypes.ErrInvalidAuthToken)
		must(root.Put(t.ctx, "a", "2")) // The client authenticates again after the same error.
		s.stop(syscall.SIGTERM)
		s.start()
		eq(
			"authenticated read after a restart",
			string(must(root.Get(t.ctx, "a")).Kvs[0].Value),
			"2",
		)
		_, err = c.Get(t.ctx, "a")
		is(err, rpctypes.ErrUserEmpty)
	})
}
