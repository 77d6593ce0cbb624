// Measures the usual single-server Redis lock for the service comparison: SET NX with an expiry, and a script
// that deletes the key if the caller owns it. Each worker has its own connection.
package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"runtime/debug"
	"time"

	"github.com/redis/go-redis/v9"

	"lockkeeper/bench/driver"
)

var unlock = redis.NewScript(`return redis.call("GET", KEYS[1]) == ARGV[1] and redis.call("DEL", KEYS[1])`)

func main() {
	// The load generator shares the machine with the server.
	debug.SetGCPercent(800)
	ctx, options := context.Background(), driver.Parse(os.Args[1:])
	options.Run(func(worker int) driver.Worker {
		client := redis.NewClient(&redis.Options{Addr: options.Endpoint(worker), PoolSize: 1})
		driver.Check(client.Ping(ctx).Err())
		owner := rand.Text()
		return driver.Worker{
			Acquire: func(name string) (func() error, error) {
				isAcquired, err := client.SetNX(ctx, name, owner, time.Minute).Result()
				if err == nil && !isAcquired {
					err = fmt.Errorf("%s is already held", name)
				}
				return func() error { return unlock.Run(ctx, client, []string{name}, owner).Err() }, err
			},
			Close: client.Close,
		}
	})
}
