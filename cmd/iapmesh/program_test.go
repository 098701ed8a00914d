package main

import (
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"os/signal"
	"syscall"
)

// gatewayRoutesYAML defines a PostgreSQL route and an SSH route that nobody may use. Its format arguments
// are their ports.
const gatewayRoutesYAML = `---
kind: Route
name: postgres
hosts: [echo.localhost]
identity_providers: [dev]
upstreams: [{url: "postgres://127.0.0.1:%s"}]
postgres: {accounts: {reader: reader}}
allow: [{groups: [dev/nobody]}]
---
kind: Route
name: ssh
hosts: [echo.localhost]
identity_providers: [dev]
upstreams:
  - url: ssh://127.0.0.1:%s
    host_key: ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl
ssh: {accounts: [deploy]}
allow: [{groups: [dev/nobody]}]
`

// pgClient logs in to PostgreSQL with the settings in its environment, and prints everything that it
// receives. If it has an argument, it first sends signals to its parent, and prints the signals that it
// gets back.
func pgClient() {
	if len(os.Args) > 1 {
		got := make(chan os.Signal, 1)
		signal.Notify(got, os.Interrupt, syscall.SIGTERM)
		parent, _ := os.FindProcess(os.Getppid())
		for _, s := range []os.Signal{os.Interrupt, os.Interrupt, syscall.SIGTERM} {
			if err := parent.Signal(s); err != nil {
				log.Fatal(err)
			}
			fmt.Println(<-got)
		}
	}

	c, err := net.Dial("tcp", net.JoinHostPort(os.Getenv("PGHOST"), os.Getenv("PGPORT")))
	if err != nil {
		log.Fatal(err)
	}

	password := os.Getenv("PGPASSWORD")
	fmt.Fprintf(c, "\x00\x00\x00\x09\x00\x03\x00\x00\x00p\x00\x00\x00%c%s\x00", len(password)+5, password)
	all, _ := io.ReadAll(c)
	fmt.Printf("%q\n", all)
}
