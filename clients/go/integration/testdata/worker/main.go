// Runs a job that ends once its context is cancelled and the standard input is closed.
package main

import (
	"context"
	"flag"
	"io"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"

	"lockkeeper"
)

func main() {
	url := flag.String("url", "", "the server's URL")
	ttl := flag.Duration("ttl", 30*time.Minute, "the lock's TTL")
	notify := flag.Bool("notify", false, "cancel the context on SIGTERM")
	flag.Parse()
	ctx := context.Background()
	if *notify {
		ctx, _ = signal.NotifyContext(ctx, syscall.SIGTERM)
	}
	client, err := lockkeeper.Connect(*url, lockkeeper.TTL(*ttl))
	if err == nil {
		_, err = lockkeeper.Once(ctx, client, "job", work)
	}
	if err != nil {
		log.Fatal(err)
	}
}

func work(ctx context.Context, _ *lockkeeper.Lease) (int, error) {
	log.Print("working")
	<-ctx.Done()
	log.Print("stopping")
	_, err := io.ReadAll(os.Stdin)
	return 1, err
}
