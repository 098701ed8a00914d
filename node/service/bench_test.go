package service_test

import (
	"crypto/rand"
	"crypto/rsa"
	"fmt"
	"strings"
	"syscall"
	"testing"
)

// cpu reports the process's time, which a busy machine does not stretch as it does the wall's.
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

// manyServices is a mesh with 500 services of GitHub, and a token of one, signed with RSA as GitHub does.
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
			fmt.Sprint("repo-", i)).Replace(deploy("keys: '"+p.keys()+"'")))
	}
	m := newMesh(b, strings.TrimPrefix(yaml.String(), "---\n"))
	return p, m, strings.ReplaceAll(gitHub, "octo-repo", "repo-250")
}

// Budget: at most 1 µs, as for a session token.
func BenchmarkVerifyCached(b *testing.B) {
	p, m, claims := manyServices(b)
	v, token := m.verifier(), p.sign(with(b, m.now, claims, nil))
	b.ReportAllocs()
	defer cpu(b)()
	for b.Loop() {
		if _, err := m.verify(v, host, token); err != nil {
			b.Fatal(err)
		}
	}
}

// The first request of a token: a job's, most of the time.
func BenchmarkVerifyCold(b *testing.B) {
	p, m, claims := manyServices(b)
	v, tokens := m.verifier(), make([]string, 1000)
	for i := range tokens {
		tokens[i] = p.sign(with(b, m.now, claims, map[string]any{"run_id": i}))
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

// What an application's own token costs.
func BenchmarkVerifyNotOurs(b *testing.B) {
	p, m, claims := manyServices(b)
	v := m.verifier()
	token := p.sign(with(b, m.now, claims, map[string]any{"iss": "https://id.example.com"}))

	b.ReportAllocs()
	defer cpu(b)()
	for b.Loop() {
		if _, err := m.verify(v, host, token); err == nil {
			b.Fatal("it is no service's")
		}
	}
}
