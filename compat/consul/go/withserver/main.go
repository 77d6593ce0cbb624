// Runs a command while one Consul or Lockkeeper server is running.
//
//	withserver PROGRAM COMMAND [ARGUMENT...]
//
// The server's host and port are appended to the command's arguments.
package main

import (
	"log"
	"os"
	"os/exec"

	"lockkeeper/compat/consul/cluster"
)

func main() {
	log.SetFlags(0)
	if len(os.Args) < 3 {
		log.Fatal("usage: withserver PROGRAM COMMAND [ARGUMENT...]")
	}
	c, err := cluster.Start(os.Args[1], 1)
	if err != nil {
		log.Fatal(err)
	}
	command := exec.Command(os.Args[2], append(os.Args[3:], c.Servers[0].Address)...)
	command.Stdout, command.Stderr = os.Stdout, os.Stderr
	err = command.Run()
	c.Close(err != nil)
	if err != nil {
		log.Fatalf("%s: %v", os.Args[2], err)
	}
}
