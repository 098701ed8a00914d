package e2e_test

import (
	"fmt"
	"os"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

func TestMain(m *testing.M) {
	if address := os.Getenv(childAddress); address != "" {
		fmt.Fprintln(os.Stderr, "e2e:", runChild(address, os.Args[1:]))
		os.Exit(1)
	}
	os.Exit(harness.Main(m))
}
