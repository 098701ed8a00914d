package nodetest

import (
	"net"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/dev"
)

// StartWithConsole is like Start, but enables the console on each node. In the console, ana is an owner, bob
// is a viewer, and mallory has no role.
func StartWithConsole(t testing.TB, regions ...string) *Mesh {
	t.Helper()
	m := start(t, "127.0.0.1", regions, func(r *Region) { r.config.Listen.Console = r.mesh.ports.next() })
	m.SetConsoleRoles("owners: [dev/engineering], viewers: [dev/finance]")
	return m
}

// SetConsoleRoles applies the initial configuration, with roles added to its console section.
func (m *Mesh) SetConsoleRoles(roles string) {
	m.t.Helper()
	m.Apply(strings.Replace(m.services.yaml(), "name: mesh\n",
		"name: mesh\nconsole: {hosts: ["+ConsoleHost+"], "+roles+"}\n", 1))
}

// Console returns the URL of a page of this node's console.
func (r *Region) Console(path string) string {
	_, port, err := net.SplitHostPort(r.config.Listen.Console)
	r.mesh.must("address of the console", err)
	return "https://" + ConsoleHost + ":" + port + path
}

// Browser returns a new browser without cookies.
func (m *Mesh) Browser() *dev.Browser {
	b := m.services.browser()
	m.t.Cleanup(b.Client.CloseIdleConnections)
	return b
}
