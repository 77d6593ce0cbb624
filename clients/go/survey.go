package lockkeeper

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	surveyTimeout = 2 * time.Second
	// surveyInterval is how long a survey's result is reused.
	surveyInterval = time.Second
	handlePrefix   = "lkh1_"
	// shortIDLength is the number of digits of a cluster ID that its handles contain.
	shortIDLength = 8
)

// clusterCheck keeps a client without TLS on one cluster, because two clusters would each grant the
// same lock. A handle names its cluster, and no other cluster accepts it. So it is enough to check
// the responses to requests without a handle, and to repeat one that has reached another cluster.
type clusterCheck struct {
	// own is the short ID of the client's cluster.
	own atomic.Value
	// mu is held during a survey, so that concurrent requests share its result.
	mu     sync.Mutex
	latest verdict
	detour atomic.Pointer[detour]
	// refusal is the error of the latest survey, if that survey refused a single server.
	refusal atomic.Pointer[Error]
}

// detour is an address of the client's cluster, which is recorded once a request has reached
// another cluster. A host name alone might lead to the other cluster every time.
type detour struct {
	url     []string
	address string
}

type verdict struct {
	known, chosen, address string
	err                    error
	at                     time.Time
}

// check turns a response from the wrong cluster into a failure.
func (c *clusterCheck) check(body []byte, r *response) {
	// The refusal of the only server that responds explains an outage better than a silent address.
	if refusal := c.refusal.Load(); refusal != nil && errors.Is(r.err, ErrUnreachable) {
		r.err = errorf(ErrUnreachable, "%s", refusal.Message)
	}

	s, reported := r.from, cmp.Or(r.Cluster, clusterOf(r.Handle))
	isOpened := reported != "" && r.err == nil
	isForeign := r.status == 400 && strings.Contains(r.Error.Message, "belongs to another cluster")
	if s.target.token != "" || s.target.tlsPath != "" || !isOpened && !isForeign {
		return
	}
	var v verdict
	if isOpened {
		if c.own.Load() == reported {
			return
		}
		if v = c.survey(s.target, "", reported); v.chosen == reported {
			return
		}
	} else {
		_, handle, _ := strings.Cut(string(body), `"handle":"`)
		// If the handle's cluster is gone, the rejection is final.
		if v = c.survey(s.target, clusterOf(handle), ""); v.chosen != v.known {
			return
		}
	}
	if r.err = v.err; r.err == nil {
		c.detour.Store(&detour{s.target.addresses, v.address})
		r.failed = true
		r.err = errorf(ErrUnreachable, "%s belongs to a different cluster, which could grant the "+
			"same locks; check `lockkeeper cluster status`", s.address)
	} else if errors.Is(r.err, ErrUnreachable) {
		r.failed = true
	}
}

// survey chooses between the URL's clusters, for a handle of the cluster known, or else for the
// client. A new handle's cluster, reported, is chosen if there is nothing to compare it with.
func (c *clusterCheck) survey(t target, known, reported string) verdict {
	c.mu.Lock()
	defer c.mu.Unlock()
	if known == "" {
		if known, _ = c.own.Load().(string); known == reported {
			return verdict{chosen: known}
		}
	}
	if c.latest.known != known || time.Since(c.latest.at) > surveyInterval {
		c.latest = choose(t.addresses, known)
		c.latest.known, c.latest.at = known, time.Now()
		refusal, _ := c.latest.err.(*Error)
		if !errors.Is(c.latest.err, ErrUnreachable) {
			refusal = nil
		}
		c.refusal.Store(refusal)
	}
	v := c.latest
	if reported != "" && v.err == nil {
		v.chosen = cmp.Or(v.chosen, reported)
		c.own.Store(v.chosen)
	}
	return v
}

// withDetour adds the detour to a target, unless the URL has changed or already lists it.
func (c *clusterCheck) withDetour(t target) target {
	d := c.detour.Load()
	if d != nil && slices.Equal(d.url, t.addresses) && !slices.Contains(d.url, d.address) {
		t.detour = d.address
	}
	return t
}

func clusterOf(handle string) string {
	digits := strings.TrimPrefix(handle, handlePrefix)
	return digits[:min(len(digits), shortIDLength)]
}

// choose queries the servers concurrently. It chooses nothing if there is only one server, or if no
// server reports a cluster.
//
// A new client chooses the cluster that has more than half of the addresses, or else the only one
// that responds. A known cluster is kept if any server still reports it. Otherwise the choice is
// that of a new client, so that the client follows a restore, except that one address among several
// silent ones is not enough.
//
// A new client refuses a single-server cluster while most addresses are silent, because they may
// hide the real cluster. A URL with one host is exempt, because all of that host's addresses can
// belong to one server.
func choose(hosts []string, known string) (v verdict) {
	addresses := resolve(hosts)
	if len(addresses) < 2 {
		return v
	}
	ctx, cancel := context.WithTimeout(context.Background(), surveyTimeout)
	defer cancel()
	type vote struct {
		clusterStatus
		address string
	}
	votes := make(chan vote, len(addresses))
	for _, address := range addresses {
		go func() { votes <- vote{queryCluster(ctx, address), address} }()
	}

	clusters, largest := map[string][]string{}, ""
	silent, hasSingleServer := 0, false
	hasMajority := func() bool { return 2*len(clusters[largest]) > len(addresses) }
	for range addresses {
		vote := <-votes
		id, address := vote.id, vote.address
		if !vote.hasResponded {
			silent++
		}
		if id == "" {
			continue
		} else if shortID(id) == known {
			return verdict{chosen: known, address: address}
		}
		clusters[id] = append(clusters[id], address)
		hasSingleServer = hasSingleServer || vote.members == 1
		if len(clusters[id]) > len(clusters[largest]) {
			largest = id
		}
		if known == "" && hasMajority() {
			break
		}
	}

	mayBeStray := known == "" && len(hosts) > 1 && hasSingleServer && 2*silent > len(addresses)
	switch servers := clusters[largest]; {
	case len(clusters) == 0:
	case len(clusters) == 1 && mayBeStray:
		v.err = errorf(ErrUnreachable, "%s is a single-server cluster, and most addresses in the URL "+
			"are silent, so another cluster could grant the same locks; start the other servers, or "+
			"list only this one in the URL if it is the whole cluster", servers[0])
	case hasMajority(), len(clusters) == 1 && (known == "" || len(servers) > 1):
		v.chosen, v.address = shortID(largest), servers[0]
	case known != "":
		v.chosen = known
	default:
		v.err = errorf(ErrConfig, "the servers in this URL belong to different clusters, which could "+
			"each grant the same lock: %s. List only one cluster in the URL",
			strings.TrimPrefix(fmt.Sprint(clusters), "map"))
	}
	return v
}

func shortID(id string) string { return id[max(0, len(id)-shortIDLength):] }

// resolve returns the distinct addresses of the hosts. A name that fails to resolve counts as one.
// IPv4 is preferred, because a name with both families would count each server twice.
func resolve(hosts []string) (addresses []string) {
	ctx, cancel := context.WithTimeout(context.Background(), surveyTimeout/2)
	defer cancel()
	results := make(chan []string, len(hosts))
	for _, address := range hosts {
		go func() {
			host, port, _ := net.SplitHostPort(address)
			ips, _ := net.DefaultResolver.LookupIPAddr(ctx, host)
			hasIPv4 := slices.ContainsFunc(ips, func(it net.IPAddr) bool { return it.IP.To4() != nil })
			var found []string
			for _, it := range ips {
				if it.IP.To4() != nil || !hasIPv4 {
					found = append(found, net.JoinHostPort(it.String(), port))
				}
			}
			if len(found) == 0 {
				found = []string{address}
			}
			results <- found
		}()
	}
	for range hosts {
		addresses = append(addresses, <-results...)
	}
	slices.Sort(addresses)
	return slices.Compact(addresses)
}
