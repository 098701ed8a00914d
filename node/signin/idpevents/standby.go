package idpevents

import (
	"bytes"
	"context"
	"maps"
	"net/http"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Standby takes a SCIM request or a shared signal as far as a proxy can without a leader. It ends no
// sessions.
type Standby struct {
	mux *http.ServeMux
}

// Progress says how far a Standby got with a request.
type Progress int

// The possible values of Progress.
const (
	// Unverified means that the request is invalid or could not be verified. The proxy's view may be old, so
	// the leader has the last word.
	Unverified Progress = iota
	// Verified means that the request is from the provider, and needs the leader.
	Verified
	// Answered means that the request needs no leader, and that the response has been written. For example,
	// Okta reads a user before it deactivates them, and a user's SCIM ID holds all that the response needs.
	Answered
)

// NewStandby returns a new Standby.
func NewStandby(client *idpclient.Client, views views, now func() time.Time) *Standby {
	s := &Standby{mux: http.NewServeMux()}
	New(Config{Client: client, Views: views, SignIns: absentLeader{}, Now: now}).handleAccountReports(s.mux)
	return s
}

// Serve handles a request that the leader could not. It writes to w only if it returns Answered.
func (s *Standby) Serve(
	ctx context.Context, w http.ResponseWriter, req *iapmeshv1.ServeProviderRequest,
) Progress {
	a := &standbyAttempt{to: w, header: http.Header{}}
	ctx = context.WithValue(ctx, standbyAttemptKey{}, a)

	r, err := http.NewRequestWithContext(ctx, req.Method, req.Uri, bytes.NewReader(req.Body))
	if err != nil {
		return Unverified
	}
	for name, value := range req.Header {
		r.Header.Set(name, value)
	}

	s.mux.ServeHTTP(a, r)
	return a.progress
}

// standbyAttempt is an http.ResponseWriter that passes on only a successful response. The handlers always set
// a status before they write a body.
type standbyAttempt struct {
	to       http.ResponseWriter
	header   http.Header
	progress Progress
}

type standbyAttemptKey struct{}

func (a *standbyAttempt) Header() http.Header { return a.header }

func (a *standbyAttempt) WriteHeader(status int) {
	if status < http.StatusMultipleChoices {
		a.progress = Answered
		maps.Copy(a.to.Header(), a.header)
		a.to.WriteHeader(status)
	}
}

func (a *standbyAttempt) Write(b []byte) (int, error) {
	if a.progress != Answered {
		return len(b), nil
	}
	return a.to.Write(b)
}

// absentLeader is the SignIns of a Standby. The handlers call it only after they have verified a
// request.
type absentLeader struct{}

func (absentLeader) EndSessions(ctx context.Context, _ string, _ signins.Who, _ string) error {
	return needsLeader(ctx)
}

func (absentLeader) EndLateSignIns(ctx context.Context, _ string, _ ...string) error {
	return needsLeader(ctx)
}

func (absentLeader) Users(ctx context.Context, _ string, _ ...string) ([]string, error) {
	return nil, needsLeader(ctx)
}

func (absentLeader) BelongElsewhere(ctx context.Context, _ string, _ []string, _ string) (bool, error) {
	return false, needsLeader(ctx)
}

func needsLeader(ctx context.Context) error {
	if a, ok := ctx.Value(standbyAttemptKey{}).(*standbyAttempt); ok {
		a.progress = Verified
	}
	return fault.New(fault.Unavailable, "only the leader knows who is signed in")
}
