package main

// The clients of the fault table, which bench/compare/availability.py starts.

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"lockkeeper/bench/driver"
)

const (
	// The probe's session outlasts every fault, so that its loss never lengthens a gap.
	probeTTLSeconds = 600
	probeTimeout    = 20 * time.Second
)

// openSession enables keepalive pings at the shortest interval that gRPC allows. By default, the
// client would keep using a silent server.
func openSession(endpoints string, ttlSeconds int) *concurrency.Session {
	client := driver.Must(clientv3.New(clientv3.Config{
		Endpoints:            strings.Split(endpoints, ","),
		DialTimeout:          10 * time.Second,
		DialKeepAliveTime:    10 * time.Second,
		DialKeepAliveTimeout: 2 * time.Second,
	}))
	return driver.Must(concurrency.NewSession(client, concurrency.WithTTL(ttlSeconds)))
}

// hold prints the process ID when it has acquired the lock, and exits when it loses the lock.
func hold(endpoints, name string, ttlSeconds int) {
	session := openSession(endpoints, ttlSeconds)
	driver.Check(concurrency.NewMutex(session, name).Lock(ctx))
	fmt.Println(os.Getpid())
	<-session.Done()
	log.Fatalf("lost the lock %s", name)
}

// probe prints a line for each grant. Its requests overlap, and the client distributes them over
// all servers, so a request that hangs does not delay the next grant.
func probe(endpoints string, perSecond int) {
	session := openSession(endpoints, probeTTLSeconds)
	for due := range time.Tick(time.Second / time.Duration(perSecond)) {
		go func() {
			limited, cancel := context.WithTimeout(ctx, probeTimeout)
			defer cancel()
			mutex := concurrency.NewMutex(session, fmt.Sprintf("probe/%d", due.UnixNano()))
			err := mutex.Lock(limited)
			if err == nil {
				fmt.Println("granted")
				err = mutex.Unlock(limited)
			}
			if err != nil {
				log.Print(err)
			}
		}()
	}
}
