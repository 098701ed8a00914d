package acme_test

import (
	"bytes"
	"context"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	acmez "github.com/mholt/acmez/v3/acme"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/node/control/acme"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

func validationError(detail string) error {
	return fmt.Errorf("[app.example.org] solving challenge: %w",
		acmez.Problem{Type: acmez.ProblemTypeDNS, Detail: detail, Resource: acmez.Authorization{}})
}

func TestAttemptsStayWithinLimitOfFailedValidations(t *testing.T) {
	t.Parallel()
	for validations, want := range map[int][]float64{
		1: {0, 1, 2, 3, 4, 12, 24, 36},
		2: {0, 1, 12, 36, 60, 84},
	} {
		var f acme.Failure
		var minutes []float64
		start := time.Now()
		for at := start; len(minutes) < len(want); at = f.Add(validationError("NXDOMAIN"), at, validations) {
			minutes = append(minutes, at.Sub(start).Minutes())
		}

		if !slices.Equal(minutes, want) {
			t.Errorf("with %d challenge types, attempts start at minutes %v, want %v", validations, minutes, want)
		}
	}
}

func TestRateLimitKeepsValidationErrorAndPausesAttempts(t *testing.T) {
	t.Parallel()
	var f acme.Failure
	now := time.Now()
	f.Add(validationError("NXDOMAIN"), now, 2)
	next := f.Add(acmez.Problem{Type: acmez.ProblemTypeRateLimited, Detail: "too many failures"}, now, 2)

	if want := "too many failures; before that, validation failed: NXDOMAIN"; f.Cause() != want {
		t.Errorf("cause = %q, want %q", f.Cause(), want)
	}
	if got := next.Sub(now); got != 24*time.Minute {
		t.Errorf("pause = %v, want 24m, in which the CA allows two more failures", got)
	}
}

func TestCauseKeepsLatestReasonOfEachChallengeType(t *testing.T) {
	t.Parallel()
	const earlier = "; earlier, another challenge type failed: "
	var f acme.Failure
	for _, step := range []struct{ challenge, detail, want string }{
		{"tls-alpn-01", "refused", "refused"},
		{"http-01", "404", "404" + earlier + "refused"},
		{"http-01", "403", "403" + earlier + "refused"},
		{"tls-alpn-01", "NXDOMAIN", "NXDOMAIN" + earlier + "403"},
		{"http-01", "NXDOMAIN", "NXDOMAIN"},
	} {
		challenges := []acmez.Challenge{{Type: "dns-01"}, {Type: step.challenge, Error: &acmez.Problem{}}}
		f.Add(acmez.Problem{Detail: step.detail, Resource: acmez.Authorization{Challenges: challenges}},
			time.Now(), 2)

		if got := f.Cause(); got != step.want {
			t.Errorf("after %s failed with %s, cause = %q, want %q", step.challenge, step.detail, got, step.want)
		}
	}
}

func TestLongErrorKeepsItsReason(t *testing.T) {
	t.Parallel()
	long := "203.0.113.10: Fetching http://app.example.org/" + strings.Repeat("é", 2000) + "\n\x1b: firewall"
	for _, err := range []error{validationError(long), fmt.Errorf("%s", long)} {
		var f acme.Failure
		f.Add(err, time.Now(), 2)

		got := f.Cause()
		if !strings.HasPrefix(got, "203.0.113.10") || !strings.HasSuffix(got, `é \u001b: firewall`) || len(got) > 610 {
			t.Errorf("cause = %q, want one short line with the address and the reason", got)
		}
	}
}

// watchedCA records the orders that a Pebble CA receives.
type watchedCA struct {
	next http.Handler

	mu     sync.Mutex
	orders []string // the "replaces" field of each order
	// refuse, if not nil, returns the type of the problem with which to refuse an order, or "".
	refuse func(replaces string) string
}

func (c *watchedCA) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if r.URL.Path != "/order-plz" {
		c.next.ServeHTTP(w, r)
		return
	}

	var signed struct{ Payload string }
	var order acmez.Order
	body, _ := io.ReadAll(r.Body)
	_ = json.Unmarshal(body, &signed)
	payload, _ := base64.RawURLEncoding.DecodeString(signed.Payload)
	_ = json.Unmarshal(payload, &order)

	c.mu.Lock()
	defer c.mu.Unlock()
	c.orders = append(c.orders, order.Replaces)
	if c.refuse != nil && c.refuse(order.Replaces) != "" {
		w.Header().Set("Content-Type", "application/problem+json")
		w.WriteHeader(http.StatusForbidden)
		_ = json.NewEncoder(w).Encode(acmez.Problem{Type: c.refuse(order.Replaces), Detail: "order refused"})
		return
	}

	r.Body = io.NopCloser(bytes.NewReader(body))
	c.next.ServeHTTP(w, r)
}

func (c *watchedCA) received() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.orders)
}

// storeFor starts the CA, and returns the secrets of a mesh that orders one certificate from it.
func storeFor(t *testing.T, handler http.Handler) *fakeSecretStore {
	t.Helper()
	ca := serveCA(t, handler)
	return &fakeSecretStore{values: map[string][]byte{}, onDelete: func([]string) {}, settings: resource.ACME{
		DirectoryURL: ca.URL + "/dir", Hosts: []string{"app.example.org"},
		CA: string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: ca.Certificate().Raw}))}}
}

// lead runs a new leader's Manager, with almost no backoff, until stop is called.
func (s *fakeSecretStore) lead(t *testing.T) (m *acme.Manager, stop func()) {
	t.Helper()
	m = acme.New(acme.Config{Leading: func() (store.Term, time.Time) { return 1, time.Time{} }, Views: s,
		Opener: s, Writer: s, Record: func(context.Context, string) {}, Logger: slog.New(slog.DiscardHandler)})
	m.SetShortestPause(time.Millisecond)

	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { _ = m.Run(ctx) })
	stop = func() {
		cancel()
		running.Wait()
	}
	t.Cleanup(stop)
	return m, stop
}

// awaitFile waits for a file of the certificate, and returns its name and content.
func (s *fakeSecretStore) awaitFile(t *testing.T, suffix string) (name string, content []byte) {
	t.Helper()
	waittest.Eventually(t, "the certificate's "+suffix+" file is stored", func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		for name, content = range s.values {
			if strings.Contains(name, "acme:certificates:") && strings.HasSuffix(name, suffix) {
				return true
			}
		}
		return false
	})
	return name, content
}

// awaitLongPause waits for a warning that announces an attempt in more than ten minutes, and returns its text.
func awaitLongPause(t *testing.T, m *acme.Manager) (text string) {
	t.Helper()
	waittest.Eventually(t, "the next attempt is more than ten minutes away", func() bool {
		for _, w := range m.Warnings() {
			text = w.Text
		}
		_, rest, _ := strings.Cut(text, "will retry at ")
		stamp, _, _ := strings.Cut(rest, ": ")
		next, _ := time.Parse(time.RFC3339, stamp)
		return time.Until(next) > 10*time.Minute
	})
	return text
}

func TestNewLeaderKeepsReasonAndPauseAfterFailedValidations(t *testing.T) {
	tier.Long(t)
	t.Setenv("PEBBLE_VA_NOSLEEP", "1")
	t.Setenv("PEBBLE_WFE_NONCEREJECT", "0")
	const closedPort = "127.0.0.1:1"
	ca := &watchedCA{next: newCA(t, startDNS(t), closedPort, closedPort, time.Hour, nil)}
	files := storeFor(t, ca)

	m, stop := files.lead(t)
	first := awaitLongPause(t, m)
	if !strings.Contains(first, "127.0.0.1:1") || strings.Contains(first, "solving challenge") {
		t.Errorf("warning = %q, want only the CA's reason, which names the closed port", first)
	}
	stop()

	m, _ = files.lead(t)
	if second := awaitLongPause(t, m); second != first {
		t.Errorf("the new leader's warning = %q, want %q", second, first)
	}
	if orders := len(ca.received()); orders != 4 {
		t.Errorf("the CA received %d orders, want 4: two attempts with two challenge types each", orders)
	}
}

func TestFailedRenewalIsPacedLikeFirstOrder(t *testing.T) {
	tier.Long(t)
	t.Setenv("PEBBLE_VA_NOSLEEP", "1")
	t.Setenv("PEBBLE_VA_ALWAYS_VALID", "1")
	t.Setenv("PEBBLE_WFE_NONCEREJECT", "0")
	const closedPort = "127.0.0.1:1"
	ca := &watchedCA{next: newCA(t, closedPort, closedPort, closedPort, 6*time.Second, nil),
		refuse: func(replaces string) string {
			if replaces == "" {
				return ""
			}
			return acmez.ProblemTypeRateLimited
		}}

	m, _ := storeFor(t, ca).lead(t)
	if text := awaitLongPause(t, m); !strings.HasSuffix(text, ": order refused") {
		t.Errorf("warning = %q, want the CA's reason", text)
	}
	if orders := ca.received(); len(orders) != 2 {
		t.Errorf("orders = %q, want the first order and one renewal", orders)
	}
}

// After a proxy is revoked, the leader deletes the metadata of each certificate to have it replaced.
func TestReissueNamesReplacedCertificate(t *testing.T) {
	for name, refused := range map[string]bool{"the CA accepts": false, "the CA knows another account": true} {
		t.Run(name, func(t *testing.T) {
			ca := &watchedCA{next: trustingCA(t, nil), refuse: func(replaces string) string {
				if refused && replaces != "" {
					return acmez.ProblemTypeUnauthorized
				}
				return ""
			}}
			files := storeFor(t, ca)
			_, stop := files.lead(t)
			metadata, _ := files.awaitFile(t, ".json")
			stop()

			_, exposed := files.awaitFile(t, ".key")
			_, chain := files.awaitFile(t, ".crt")
			block, _ := pem.Decode(chain)
			leaf, err := x509.ParseCertificate(block.Bytes)
			must.Do(t, err)
			id, err := acmez.ARIUniqueIdentifier(leaf)
			must.Do(t, err)

			group, secret, _ := strings.Cut(metadata, "/")
			must.Do(t, files.DeleteACME(t.Context(), group, []string{secret}))
			files.lead(t)
			files.awaitFile(t, ".json")

			want := []string{"", id}
			if refused {
				want = append(want, "")
			}
			if got := ca.received(); !slices.Equal(got, want) {
				t.Errorf("the orders replace %q, want %q", got, want)
			}
			if _, key := files.awaitFile(t, ".key"); bytes.Equal(key, exposed) {
				t.Error("the new certificate has the exposed private key, want a new key")
			}
		})
	}
}
