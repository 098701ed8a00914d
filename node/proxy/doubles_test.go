package proxy_test

import (
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/sha256"
	"fmt"
	"net/http"
	"net/netip"
	"sync"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
)

// views is a fake source of views, which tests set directly.
type views struct {
	mu      sync.Mutex
	view    *state.View
	changed chan struct{}
	coming  *state.View // becomes the current view as soon as a caller waits for it
}

func (v *views) set(view *state.View) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.view = view
	close(v.changed)
	v.changed = make(chan struct{})
}

func (v *views) setOnceAwaited(view *state.View) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.coming = view
}

func (v *views) Load() *state.View {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.view
}

func (v *views) WaitRevision(ctx context.Context, at revision.Revision) (*state.View, error) {
	for {
		v.mu.Lock()
		if v.coming != nil && v.view.Revision.Before(at) {
			v.view, v.coming = v.coming, nil
		}
		view, changed := v.view, v.changed
		v.mu.Unlock()
		if !view.Revision.Before(at) {
			return view, nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// auditLog wraps a real spool. It keeps a copy of each appended record, and can be made to reject records.
type auditLog struct {
	*spool.Spool
	plain   bool
	mu      sync.Mutex
	refuse  error
	records []audit.Record
	gaps    []string
}

func (s *auditLog) Append(r *audit.Record) (spool.Ticket, error) {
	if s.plain {
		return s.Spool.Append(r)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.refuse != nil {
		return spool.Ticket{}, s.refuse
	}
	ticket, err := s.Spool.Append(r)
	if err == nil {
		s.records = append(s.records, *r)
	}
	return ticket, err
}

// checkCauses verifies that each denial has a cause, and that the cause agrees with the record's reason.
func (s *auditLog) checkCauses(t testing.TB) {
	s.mu.Lock()
	defer s.mu.Unlock()

	for _, r := range s.records {
		reasonOnly := audit.Record{Decision: audit.Deny, Reason: r.Reason, Status: r.Status}
		got, want := r.Detail[diag.DetailCause], reasonOnly.Cause()
		if want == diag.CauseOther && (got == diag.CauseNoSession || got == diag.CauseRevoked) {
			continue // the session ended while the request was read, which the reason does not show
		}

		ended := want == diag.CauseIdleTimeout || want == diag.CauseEndedByAdmin
		if (r.Decision == audit.Deny || ended) && got != want {
			t.Errorf("the record with the reason %q has the cause %q, want %q", r.Reason, got, want)
		}
	}
}

func (s *auditLog) Healthy() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.refuse != nil {
		return s.refuse
	}
	return s.Spool.Healthy()
}

func (s *auditLog) Gap(route, reason string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.gaps = append(s.gaps, route+" "+reason)
}

func (s *auditLog) rejectWith(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.refuse = err
}

// fakeSignIn stands in for node/signin/login.
type fakeSignIn struct {
	mu       sync.Mutex
	renewals map[string]*session.Renewal // by renewal cookie; guarded by mu
}

func (s *fakeSignIn) Renew(_ *state.View, _ string, r *http.Request, _ *session.Session) *session.Renewal {
	s.mu.Lock()
	defer s.mu.Unlock()
	id, _ := session.ReadRenewal(r)
	return s.renewals[id]
}

func (*fakeSignIn) Begin(w http.ResponseWriter, r *http.Request, _ *state.View, route *resource.Route) {
	w.Header().Set("X-Begun-For", route.Name)
	http.Redirect(w, r, "https://auth.example.com/.iapmesh/sign_in", http.StatusFound)
}

func (*fakeSignIn) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	fmt.Fprint(w, "sign-in: "+r.URL.Path)
}

type refusals struct {
	mu      sync.Mutex
	seen    []string
	records []audit.Record
}

func (r *refusals) Record(_ netip.Addr, record *audit.Record) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.records = append(r.records, *record)
}

func (r *refusals) Count(source netip.Addr, route, reason string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.seen = append(r.seen, source.String()+" "+route+" "+reason)
}

func (r *refusals) list() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return append([]string(nil), r.seen...)
}

// sealer encrypts with AES-256-GCM under a fixed test key.
type sealer struct{}

func (sealer) aead() cipher.AEAD {
	key := sha256.Sum256([]byte("the disk of a test"))
	block, err := aes.NewCipher(key[:])
	if err != nil {
		panic(err)
	}
	aead, err := cipher.NewGCMWithRandomNonce(block)
	if err != nil {
		panic(err)
	}
	return aead
}

func (s sealer) Seal(plaintext, context []byte) ([]byte, error) {
	return s.aead().Seal(nil, nil, plaintext, context), nil
}

func (s sealer) Open(sealed, context []byte) ([]byte, error) {
	return s.aead().Open(nil, nil, sealed, context)
}
