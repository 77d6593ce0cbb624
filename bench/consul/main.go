// The load generators that bench/compare runs against Consul's API.
package main

import (
	"flag"
	"log"
	"net/http"
	"runtime/debug"

	"github.com/hashicorp/consul/api"

	"lockkeeper/bench/driver"
)

func main() {
	flag.Parse()
	// The load generator shares the machine with the servers.
	debug.SetGCPercent(800)
	switch flag.Arg(0) {
	case "external":
		external(driver.Parse(flag.Args()[1:]))
	case "locks":
		locks(driver.Parse(flag.Args()[1:]))
	case "consul":
		serveRecipes(flag.Arg(1))
	default:
		log.Fatal("expected external, locks or consul")
	}
}

// connect returns a client with its own connection.
func connect(address string) *api.Client {
	return driver.Must(api.NewClient(&api.Config{Address: address, Transport: &http.Transport{}}))
}
