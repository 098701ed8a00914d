package e2e_test

import (
	"fmt"
	"os"
	"testing"
)

func TestMain(m *testing.M) {
	if address := os.Getenv(childAddress); address != "" {
		fmt.Fprintln(os.Stderr, "e2e:", runChild(address, os.Args[1:]))
		os.Exit(1)
	}
	os.Exit(Main(m))
}
