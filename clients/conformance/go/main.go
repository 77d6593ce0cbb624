// The conformance agent for the Go client. Each command runs on its own goroutine.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"sync"
	"time"

	"lockkeeper"
)

type fields = map[string]any

// command is a line of input, and the state that later commands refer to.
type command struct {
	ID, Target                               uint64
	Op, URL, Lock, Mode, Key, Schedule, Zone string
	TTLMs                                    time.Duration  `json:"ttl_ms"`
	EveryMs                                  time.Duration  `json:"every_ms"`
	TimeoutMs                                *time.Duration `json:"timeout_ms"`
	Wait, Resolve, Fail, Absorb              bool
	Input, Value                             json.RawMessage

	ctx     context.Context
	cancel  context.CancelFunc
	answers chan *command
}

var (
	calls, clients, leases sync.Map
	output                 sync.Mutex
	errFailed              = errors.New("the test answered with a failure")
)

func main() {
	for input := json.NewDecoder(os.Stdin); ; {
		c := &command{answers: make(chan *command, 1)}
		if err := input.Decode(c); err == io.EOF {
			return
		} else if err != nil {
			log.Fatal(err)
		}
		c.ctx, c.cancel = context.WithCancel(context.Background())
		calls.Store(c.ID, c)
		go func() {
			defer calls.Delete(c.ID)
			c.report(c.execute())
		}()
	}
}

func (c *command) client() *lockkeeper.Client {
	client, _ := clients.Load(c.Target)
	return client.(*lockkeeper.Client)
}

func (c *command) lease() *lockkeeper.Lease {
	lease, _ := leases.Load(c.Target)
	return lease.(*lockkeeper.Lease)
}

func (c *command) execute() error {
	switch c.Op {
	case "connect":
		client, err := lockkeeper.Connect(c.URL, lockkeeper.TTL(c.TTLMs*time.Millisecond))
		clients.Store(c.ID, client)
		return c.confirm(err)
	case "close":
		return c.confirm(c.client().Close())
	case "acquire":
		return c.acquire()
	case "check":
		c.check()
	case "release":
		return c.confirm(c.lease().Release())
	case "run":
		return c.lease().Run(c.ctx, c.workForever)
	case "elect":
		return c.client().KeepRunning(c.ctx, c.Lock, c.workForever)
	case "once":
		return c.once()
	case "answer":
		if target, ok := calls.Load(c.Target); ok {
			target.(*command).answers <- c
		}
	case "cancel":
		if target, ok := calls.Load(c.Target); ok {
			target.(*command).cancel()
		}
	default:
		log.Fatalf("unknown command %q", c.Op)
	}
	return nil
}

func (c *command) acquire() error {
	queued := sync.OnceFunc(func() { c.emit("queued", fields{}) })
	options := []lockkeeper.LockOption{lockkeeper.OnWait(func(int) { queued() })}
	var take, total int
	if _, err := fmt.Sscanf(c.Mode, "%d/%d", &take, &total); err == nil {
		options = append(options, lockkeeper.Permits(take, total))
	} else if c.Mode == "s" {
		options = append(options, lockkeeper.Shared())
	}
	if c.TimeoutMs != nil {
		options = append(options, lockkeeper.Wait(*c.TimeoutMs*time.Millisecond))
	}
	lock := c.client().TryLock
	if c.Wait {
		lock = c.client().Lock
	}
	lease, err := lock(c.ctx, c.Lock, options...)
	if err == nil {
		leases.Store(c.ID, lease)
		c.emit("held", fields{"token": lease.Token()})
		c.watch(lease)
	}
	return err
}

func (c *command) watch(lease *lockkeeper.Lease) {
	<-lease.Context().Done()
	if cause := context.Cause(lease.Context()); errors.Is(cause, lockkeeper.ErrClosed) {
		return
	} else if errors.Is(cause, lockkeeper.ErrRevoked) {
		c.emit("revoked", fields{})
	}
	<-lease.Lost()
	c.emit("lost", fields{})
}

func (c *command) check() {
	before, event := monotonicNanos(), fields{}
	if deadline, isHeld := c.lease().Deadline(); isHeld {
		if remaining := time.Until(deadline); remaining > 0 {
			event["deadline"] = before + remaining.Nanoseconds()
		}
	}
	c.emit("checked", event)
}

func (c *command) workForever(ctx context.Context, lease *lockkeeper.Lease) error {
	c.emit("working", fields{"token": lease.Token()})
	<-ctx.Done()
	c.emit("stopped", fields{})
	return context.Cause(ctx)
}

func (c *command) once() error {
	var options []lockkeeper.JobOption
	if c.Input != nil {
		options = append(options, lockkeeper.Input(c.Input))
	}
	if c.EveryMs != 0 {
		options = append(options, lockkeeper.Every(c.EveryMs*time.Millisecond))
	}
	if c.Schedule != "" {
		options = append(options, lockkeeper.Schedule(c.Schedule, c.Zone))
	}
	if c.Resolve {
		options = append(options, lockkeeper.OnInterrupted(c.resolve))
	}
	value, err := lockkeeper.Once(c.ctx, c.client(), c.Key, c.work, options...)
	if err == nil {
		c.emit("result", fields{"value": value})
	}
	return err
}

func (c *command) work(ctx context.Context, l *lockkeeper.Lease) (json.RawMessage, error) {
	c.emit("work", fields{"token": l.Token()})
	value, err := c.awaitAnswer(ctx)
	if c.Absorb && ctx.Err() != nil {
		return json.RawMessage(`"partial"`), nil
	}
	return value, err
}

func (c *command) resolve(ctx context.Context, l *lockkeeper.Lease) (json.RawMessage, bool, error) {
	c.emit("resolve", fields{"token": l.Token(), "attempts": l.Interrupted()})
	value, err := c.awaitAnswer(ctx)
	return value, value != nil, err
}

func (c *command) awaitAnswer(ctx context.Context) (json.RawMessage, error) {
	select {
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	case answer := <-c.answers:
		if answer.Fail {
			return nil, errFailed
		}
		return answer.Value, nil
	}
}

func (c *command) confirm(err error) error {
	if err == nil {
		c.emit("ok", fields{})
	}
	return err
}

func (c *command) report(err error) {
	var failure *lockkeeper.Error
	switch {
	case errors.Is(err, context.Canceled):
		c.emit("cancelled", fields{})
	case errors.As(err, &failure):
		c.emit("error", fields{"code": failure.Code, "message": failure.Message})
	case err == errFailed:
		c.emit("error", fields{"code": "FAILED"})
	case err != nil:
		log.Fatalf("unexpected error: %v", err)
	}
}

func (c *command) emit(name string, event fields) {
	event["id"], event["event"], event["at"] = c.ID, name, monotonicNanos()
	output.Lock()
	defer output.Unlock()
	if err := json.NewEncoder(os.Stdout).Encode(event); err != nil {
		log.Fatal(err)
	}
}
