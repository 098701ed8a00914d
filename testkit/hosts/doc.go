// Package hosts simulates several hosts on one machine, so that a test can run real nodes on a network with
// injected faults. Each host is a network namespace with one address. The Network forwards packets between
// hosts, delays them, and drops them according to its rules.
//
// The package needs root and /dev/net/tun. It changes nothing outside its namespaces, which disappear when
// the process exits. It does not depend on the mesh.
package hosts
