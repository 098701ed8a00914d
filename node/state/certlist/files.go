package certlist

import (
	"cmp"
	"crypto/sha256"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/keypair"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// maxReported limits the descriptions of files in a node's report, in bytes. A file takes about 120.
	maxReported = 8 << 10
	// maxFiles is more than fit into maxReported. It limits what the leader keeps of a misbehaving proxy.
	maxFiles   = 256
	maxPath    = 300 // bytes
	maxProblem = 300 // bytes
	maxProxies = 100 // names for each file
)

// Describe adds descriptions of a proxy's certificate files to the sorted names that the proxy reports, as
// far as they fit.
func Describe(report *iapmeshv1.CertificateFiles, pairs []*keypair.Pair, now time.Time) {
	report.FileCount = uint32(len(pairs))

	size := 0
	for _, pair := range pairs {
		file := &iapmeshv1.CertificateFile{Certificate: describe(pair, now)}
		file.Certificate.Name = clip(pair.File, maxPath)
		for _, name := range pair.Names() {
			if i, found := slices.BinarySearch(report.Names, name); found {
				file.Hosts = append(file.Hosts, uint32(i))
			}
		}

		size += proto.Size(file)
		if size > maxReported {
			return
		}
		report.Files = append(report.Files, file)
	}
}

// Limit truncates a reported list of files in place, so that a proxy cannot exhaust the leader's memory.
func Limit(report *iapmeshv1.CertificateFiles) {
	if len(report.GetFiles()) > maxFiles {
		report.Files = slices.Clone(report.Files[:maxFiles])
	}
}

// files returns each distinct certificate file once, with the proxies that have it. It adds the proxies whose
// files are not fully known to resp.
func (m Mesh) files(resp *iapmeshv1.ListCertificatesResponse) (out []*iapmeshv1.Certificate) {
	nodes := slices.Clone(m.View.Keyring.TrustedNodes())
	slices.SortFunc(nodes, func(a, b *keyring.Node) int { return cmp.Compare(a.Name, b.Name) })

	seen := map[[sha256.Size]byte]*iapmeshv1.Certificate{}
	for _, n := range nodes {
		if !n.HasRole(keyring.RoleProxy) || n.Private || n.Addresses.DialOut {
			continue // users do not connect to it
		}

		report := m.Files(n.ID)
		if report == nil {
			resp.UnreportedProxies = append(resp.UnreportedProxies, n.Name)
			continue
		}
		files, whole := m.reported(report)
		if !whole {
			resp.PartlyReportedProxies = append(resp.PartlyReportedProxies, n.Name)
		}

		for _, c := range files {
			encoded, _ := proto.MarshalOptions{Deterministic: true}.Marshal(c) // it was decoded from a report
			key := sha256.Sum256(encoded)
			if seen[key] == nil {
				seen[key] = c
				out = append(out, c)
			}

			c = seen[key]
			c.ProxyCount++
			if len(c.Proxies) < maxProxies {
				c.Proxies = append(c.Proxies, n.Name)
			}
		}
	}
	return out
}

// reported returns the files in a proxy's report, and whether the report describes all of them. The hosts of
// the files that it does not describe, which in release 0.8 is every file, make up one more entry.
func (m Mesh) reported(report *iapmeshv1.CertificateFiles) (files []*iapmeshv1.Certificate, whole bool) {
	const source = iapmeshv1.CertificateSource_CERTIFICATE_SOURCE_FILE

	described := make([]bool, len(report.Names))
	for _, file := range report.Files {
		sent := file.GetCertificate()
		c := &iapmeshv1.Certificate{Name: sent.GetName(), Source: source, Problem: sent.GetProblem(),
			NotBefore: sent.GetNotBefore(), ExpiresAt: sent.GetExpiresAt(), KeyType: sent.GetKeyType(),
			Issuer: sent.GetIssuer(), Serial: sent.GetSerial()}
		if c.NotBefore.CheckValid() != nil || c.ExpiresAt.CheckValid() != nil {
			continue // JSON could not represent it
		}
		c.State = stateOf(c, m.Now)

		for _, i := range slices.Compact(slices.Sorted(slices.Values(file.Hosts))) {
			if uint64(i) < uint64(len(report.Names)) {
				c.Hosts = append(c.Hosts, report.Names[i])
				described[i] = true
			}
		}
		files = append(files, c)
	}
	whole = !report.Incomplete && uint32(len(files)) >= report.FileCount

	rest := &iapmeshv1.Certificate{Source: source, State: unknown}
	for i, name := range report.Names {
		if !described[i] {
			rest.Hosts = append(rest.Hosts, name)
		}
	}
	if len(rest.Hosts) > 0 {
		return append(files, rest), false
	}
	return files, whole
}
