// The load generators that bench/compare runs against etcd's API, and with Lockkeeper's Go client.
package main

import (
	"context"
	"flag"
	"log"
	"runtime/debug"
	"strconv"

	"lockkeeper/bench/driver"
)

var ctx = context.Background()

func main() {
	flag.Parse()
	// The load shares the machine with the servers.
	debug.SetGCPercent(800)
	switch flag.Arg(0) {
	case "external":
		external(driver.Parse(flag.Args()[1:]))
	case "etcd":
		serveRecipes(flag.Arg(1))
	case "lockkeeper":
		serveLockkeeper(flag.Arg(1))
	case "hold":
		hold(flag.Arg(1), flag.Arg(2), driver.Must(strconv.Atoi(flag.Arg(3))))
	case "probe":
		probe(flag.Arg(1), driver.Must(strconv.Atoi(flag.Arg(2))))
	default:
		log.Fatal("expected external, etcd, lockkeeper, hold or probe")
	}
}
