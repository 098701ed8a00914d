package service_test

import (
	"crypto/rand"
	"crypto/rsa"
	"fmt"
	"strings"
	"syscall"
	"testing"
)

// cpu starts to measure the process's CPU time, and returns a function that reports it. Unlike wall time,
// CPU time does not grow on a busy machine.
func cpu(b *testing.B) func() {
	used := func() int64 {
		var u syscall.Rusage
		if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
			b.Fatal(err)
		}
		return u.Utime.Nano() + u.Stime.Nano()
	}
	before := used()
	return func() { b.ReportMetric(float64(used()-before)/float64(b.N), "cpu-ns/op") }
}

// manyServices returns a platform that signs with RSA as GitHub does, a mesh with 500 GitHub services, and
// the claims of one of those services.
func manyServices(b *testing.B) (*platform, *mesh, string) {
	b.Helper()
	p := newPlatform(b, "key")
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		b.Fatal(err)
	}
	p.key = key

	var yaml strings.Builder
	for i := range 500 {
		yaml.WriteString("---\n" + strings.NewReplacer("name: deploy", fmt.Sprint("name: s", i), "octo-repo",
			fmt.Sprint("repo-", i)).Replace(deployServiceYAML("keys: '"+p.keys()+"'")))
	}
	m := newMesh(b, strings.TrimPrefix(yaml.String(), "---\n"))
	return p, m, strings.ReplaceAll(gitHub, "octo-repo", "repo-250")
}

// Budget: at most 1 µs, as for a session token.
func BenchmarkVerifyCached(b *testing.B) {
	p, m, claims := manyServices(b)
	v, token := m.verifier(), p.sign(claimsAt(b, m.now, claims, nil))
	b.ReportAllocs()
	defer cpu(b)()
	for b.Loop() {
		if _, err := m.verify(v, host, token); err != nil {
			b.Fatal(err)
		}
	}
}

// BenchmarkVerifyCold measures the first request with a token, which is the usual case for a CI job.
func BenchmarkVerifyCold(b *testing.B) {
	p, m, claims := manyServices(b)
	v, tokens := m.verifier(), make([]string, 1000)
	for i := range tokens {
		tokens[i] = p.sign(claimsAt(b, m.now, claims, map[string]any{"run_id": i}))
	}

	i := 0
	b.ReportAllocs()
	defer cpu(b)()
	for b.Loop() {
		if i++; i%len(tokens) == 0 {
			v = m.verifier()
		}
		if _, err := m.verify(v, host, tokens[i%len(tokens)]); err != nil {
			b.Fatal(err)
		}
	}
}

// BenchmarkVerifyNotOurs measures the cost of a token that is meant for the application.
func BenchmarkVerifyNotOurs(b *testing.B) {
	p, m, claims := manyServices(b)
	v := m.verifier()
	token := p.sign(claimsAt(b, m.now, claims, map[string]any{"iss": "https://id.example.com"}))

	b.ReportAllocs()
	defer cpu(b)()
	for b.Loop() {
		if _, err := m.verify(v, host, token); err == nil {
			b.Fatal("Verify accepted a token that belongs to no service")
		}
	}
}
