package lockkeeper_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net/http"
	"time"

	"lockkeeper"
)

// The examples share this client, as the goroutines of an application do.
var client *lockkeeper.Client

func ExampleConnect() {
	// An empty URL selects LOCKKEEPER_URL.
	client, err := lockkeeper.Connect("")
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	fmt.Println(client.Ping(context.Background()))
	// Output: <nil>
}

func ExampleClient_WithLock() {
	deploy := func(ctx context.Context, lease *lockkeeper.Lease) error {
		// Pass lease.Token() to the resource, and stop when ctx ends.
		fmt.Println("holding", lease.Name())
		return nil
	}
	err := client.WithLock(context.Background(), "deploy", deploy, lockkeeper.Wait(time.Minute))
	if err != nil {
		log.Fatal(err)
	}
	// Output: holding deploy
}

func ExampleClient_WithLocks() {
	transfer := func(ctx context.Context, leases map[string]*lockkeeper.Lease) error {
		fmt.Println("holding", len(leases), "locks")
		return nil
	}
	err := client.WithLocks(context.Background(), []string{"account/7", "account/3"}, transfer)
	if err != nil {
		log.Fatal(err)
	}
	// Output: holding 2 locks
}

func ExampleClient_TryLock() {
	lease, err := client.TryLock(context.Background(), "reindex")
	if err != nil {
		log.Fatal(err)
	}
	defer lease.Release()
	_, err = client.TryLock(context.Background(), "reindex")
	fmt.Println(errors.Is(err, lockkeeper.ErrBusy))
	// Output: true
}

func ExampleClient_Observe() {
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	lead := func(ctx context.Context, lease *lockkeeper.Lease) error {
		<-ctx.Done()
		return ctx.Err()
	}
	go client.KeepRunning(ctx, "dispatcher", lead, lockkeeper.Purpose("10.0.1.7:8080"))

	client.Observe(ctx, "dispatcher", func(leader *lockkeeper.Holder) {
		if leader != nil {
			fmt.Println("the leader is at", leader.Purpose)
			stop()
		}
	})
	// Output: the leader is at 10.0.1.7:8080
}

func ExampleOnce() {
	charge := func(ctx context.Context, lease *lockkeeper.Lease) (int, error) {
		fmt.Println("charging")
		return 1999, nil
	}
	for range 2 {
		fmt.Println(lockkeeper.Once(context.Background(), client, "charge/order-57", charge))
	}
	// Output:
	// charging
	// 1999 <nil>
	// 1999 <nil>
}

// The job of this handler survives the caller's disconnection, so a retry receives its result.
func ExampleOnce_httpHandler() {
	charge := func(ctx context.Context, lease *lockkeeper.Lease) (string, error) {
		return "receipt", ctx.Err()
	}
	http.HandleFunc("POST /orders/{id}/charge", func(w http.ResponseWriter, r *http.Request) {
		ctx, key := context.WithoutCancel(r.Context()), "charge/"+r.PathValue("id")
		receipt, err := lockkeeper.Once(ctx, client, key, charge, lockkeeper.Wait(30*time.Second))
		if err != nil {
			http.Error(w, "the order could not be charged", http.StatusInternalServerError)
			return
		}
		fmt.Fprintln(w, receipt)
	})
}
