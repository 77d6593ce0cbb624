package integration

import (
	"io"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	lk "lockkeeper"
	"lockkeeper/lockkeepertest"
)

// relay is a TCP proxy, which gives a server a further address.
type relay struct {
	address string
	mu      sync.Mutex
	to      string
	open    []net.Conn
}

func listen(t *testing.T) net.Listener {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { listener.Close() })
	return listener
}

func startRelay(t *testing.T, url string) *relay {
	listener := listen(t)
	r := &relay{address: listener.Addr().String(), to: address(url)}
	go func() {
		for from, err := listener.Accept(); err == nil; from, err = listener.Accept() {
			r.mu.Lock()
			if to, err := net.Dial("tcp", r.to); err == nil {
				r.open = append(r.open, from, to)
				go func() { io.Copy(to, from); to.Close() }()
				go func() { io.Copy(from, to); from.Close() }()
			} else {
				from.Close()
			}
			r.mu.Unlock()
		}
	}()
	return r
}

// redirect closes all connections, and forwards new ones to another server.
func (r *relay) redirect(url string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, conn := range r.open {
		conn.Close()
	}
	r.to, r.open = address(url), nil
}

// urlOf returns a URL with the address of each letter.
func urlOf(servers string, addresses map[rune]string) string {
	var list []string
	for _, server := range servers {
		list = append(list, addresses[server])
	}
	return "lockkeeper://" + strings.Join(list, ",")
}

func TestNewClientUsesTheMajorityAndRefusesATie(t *testing.T) {
	own, holder := start(t, longTTL)
	lock(t, holder, "held")
	foreign := lockkeepertest.Start(t)
	once(t, foreign.NewClient(), "held", 1)
	addresses := map[rune]string{
		'a': address(own.URL), 'b': startRelay(t, own.URL).address,
		'c': startRelay(t, own.URL).address, 'F': address(foreign.URL),
		's': listen(t).Addr().String(), 'd': startRelay(t, "").address,
	}
	for servers, want := range map[string]error{
		"abc": lk.ErrBusy, "Fab": lk.ErrBusy, "abF": lk.ErrBusy, "sab": lk.ErrBusy,
		"as": lk.ErrBusy, "da": lk.ErrBusy, "Fsabc": lk.ErrBusy,
		"Fa": lk.ErrConfig, "aF": lk.ErrConfig, "Fas": lk.ErrConfig, "Fabd": lk.ErrConfig,
	} {
		t.Run(servers, func(t *testing.T) {
			t.Parallel()
			client := connect(t, urlOf(servers, addresses))
			is(t, errOf(lk.Once(ctx, client, "held", returns(1, nil), lk.Wait(0))), want)
			is(t, errOf(client.TryLock(ctx, "held")), want)
		})
	}
}

func TestNewClientRefusesASingleServerWhileMostAddressesAreSilent(t *testing.T) {
	server, rival := start(t, longTTL)
	lock(t, rival, "held")
	addresses := map[rune]string{
		'a': address(server.URL), 'b': startRelay(t, server.URL).address,
		'd': startRelay(t, "").address, 'e': startRelay(t, "").address,
		'f': startRelay(t, "").address,
	}

	for servers, want := range map[string]error{
		"ade": lk.ErrUnreachable, "dea": lk.ErrUnreachable, "adebf": lk.ErrUnreachable,
		"abd": lk.ErrBusy, "adbe": lk.ErrBusy,
	} {
		t.Run(servers, func(t *testing.T) {
			t.Parallel()
			client := connect(t, urlOf(servers, addresses), lk.ConnectTimeout(2*time.Second))

			_, err := client.TryLock(ctx, "held")
			is(t, err, want)
			equal(t, strings.Contains(err.Error(), "single-server cluster"), want != lk.ErrBusy)
		})
	}
}

func TestRunningClientKeepsItsClusterUntilTheURLLeadsOnlyToAnother(t *testing.T) {
	own, rival := start(t, longTTL)
	lock(t, rival, "held")
	foreign := lockkeepertest.Start(t)
	foreign.NewClient()
	a, b, c := startRelay(t, own.URL), startRelay(t, own.URL), startRelay(t, own.URL)
	url := "lockkeeper://" + a.address + "," + b.address + "," + c.address
	opener, releaser := connect(t, url), connect(t, url, lk.TTL(longTTL))
	kept, released := lock(t, connect(t, url), "kept"), lock(t, releaser, "released")
	is(t, opener.WithLock(ctx, "first", nothing), nil)
	a.redirect(foreign.URL)
	b.redirect(foreign.URL)
	is(t, errOf(opener.TryLock(ctx, "held")), lk.ErrBusy)
	is(t, released.Release(), nil)
	lock(t, rival, "released")
	awaitRenewal(t, kept, time.Now().Add(10*time.Second))
	c.redirect(foreign.URL)
	lock(t, opener, "held")
}
