package main

import (
	"os"
	"strconv"

	"github.com/iapmesh/iapmesh/dev/ca"
)

// since08 is true for the samples of 0.8 and later.
func (m *mesh) since08() bool { return must(strconv.Atoi(m.format)) >= 8 }

// storeCertificate sets the secret that the Settings list as a stored certificate.
func (m *mesh) storeCertificate(root *ca.Authority, dir string) {
	cert, key, err := root.WriteLeaf(dir, "stored", "forge.sample.test")
	check(err)

	m.write("client.txt", string(must(os.ReadFile(cert)))+string(must(os.ReadFile(key))))
	m.cli("set secret stored-tls --file client.txt")
}
