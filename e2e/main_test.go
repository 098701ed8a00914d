// Package e2e_test meets iapmesh as a user does: it runs the binary, reads what it prints, and visits what it
// serves.
//
// The binary is IAPMESH_BIN, or is built once. Everything listens on 127.0.0.1, on ports of its own. Nothing
// outside of the tests' directories is written: the user's configuration is one of them.
package e2e_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
)

// Variables of the environment. TestMain alone sets them, before any test runs.
const (
	environment = "IAPMESH_BIN"     // the binary for the tests
	sharedDir   = "IAPMESH_E2E_DIR" // a directory for what is built once for all tests
)

func TestMain(m *testing.M) {
	if address := os.Getenv(childAddress); address != "" {
		fmt.Fprintln(os.Stderr, "e2e:", runChild(address, os.Args[1:]))
		os.Exit(1)
	}
	os.Exit(testMain(m))
}

func testMain(m *testing.M) int {
	dir, err := os.MkdirTemp("", "iapmesh-e2e-")
	if err == nil {
		err = os.Setenv(sharedDir, dir)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "e2e:", err)
		return 1
	}
	defer os.RemoveAll(dir)
	if os.Getenv(environment) != "" {
		return m.Run()
	}
	binary := filepath.Join(dir, "iapmesh")
	build := exec.Command("go", "build", "-buildvcs=false", "-o", binary, "../cmd/iapmesh")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := build.CombinedOutput(); err != nil {
		fmt.Fprintf(os.Stderr, "e2e: build iapmesh: %v\n%s", err, out)
		return 1
	}
	if err := os.Setenv(environment, binary); err != nil {
		fmt.Fprintln(os.Stderr, "e2e:", err)
		return 1
	}
	return m.Run()
}

func binary(t testing.TB) string {
	t.Helper()
	path, err := filepath.Abs(os.Getenv(environment))
	if err != nil {
		t.Fatal(err)
	}
	return path
}

// released is the binary of the newest release. `make e2e` builds it.
func released(t *testing.T) string {
	t.Helper()
	return releaseIn(t, "IAPMESH_RELEASED")
}

// release02 is the binary of 0.2, the oldest release whose programs and Terraform states must keep working.
func release02(t *testing.T) string {
	t.Helper()
	return releaseIn(t, "IAPMESH_RELEASE_02")
}

// release03 is the binary of 0.3, for tests that need a node without the features of 0.4.
func release03(t *testing.T) string {
	t.Helper()
	return releaseIn(t, "IAPMESH_RELEASE_03")
}

func releaseIn(t *testing.T, variable string) string {
	t.Helper()
	path, err := exec.LookPath(os.Getenv(variable))
	if err == nil {
		path, err = filepath.Abs(path)
	}
	if err != nil {
		lacks(t, "the binary of a release in "+variable+", which `make e2e` sets: "+err.Error())
	}
	return path
}

// lacks skips for want of something on this machine, except in CI, which has it.
func lacks(t testing.TB, what string) {
	t.Helper()
	if os.Getenv("CI") == "true" {
		t.Fatalf("CI lacks %s", what)
	}
	t.Skipf("this machine lacks %s", what)
}
