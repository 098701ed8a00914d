package web

import (
	"context"
	"encoding/hex"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

const recordFor = 10 * time.Second

// kindOfFailure returns the audit kind for a failure. It distinguishes failed sign-ins, which alerts count,
// from refusals on pages for signed-in users.
func (r *Request) kindOfFailure(f Failure) audit.Kind {
	path := r.HTTP.URL.Path
	forSignedIn := slices.ContainsFunc(
		[]string{PathAccess, PathRequests, PathClients, PathRoutes, PathApplications, PathClusters},
		func(prefix string) bool { return strings.HasPrefix(path, prefix) })
	switch {
	case f.NoSignIn, forSignedIn && r.Provider == "":
		return audit.KindDecision
	case path == PathSignOut:
		return audit.KindSignOut
	}
	return audit.KindSignIn
}

// RecordFailure audits the cause of an error page, so that an administrator can look it up by the request ID
// on the page. Anyone can cause failures, so Refusals rate-limits these records.
func (r *Request) RecordFailure(f Failure) {
	detail := map[string]string{diag.DetailCause: diag.RefusalCause(f.Status, f.Err)}
	if r.Provider != "" {
		detail["provider"] = r.Provider
	}
	if r.Aim.Host != "" {
		detail["target"] = r.Aim.Host
	}
	rec := r.NewRecord(r.kindOfFailure(f), audit.Deny, r.Who, detail)
	rec.Status, rec.Reason = f.Status, f.Title
	if f.Err != nil {
		rec.Reason = f.Err.Error()
		auditfacts.AddCaller(rec, f.Err)
	}
	r.Refusals.Record(r.ClientIP(r.HTTP, r.View), rec)
}

// NewRecord returns an audit record for this request.
func (r *Request) NewRecord(
	kind audit.Kind, decision string, who identity.Identity, detail map[string]string,
) *audit.Record {
	rec := &audit.Record{
		Kind: kind, Time: r.Now(), RequestID: r.Writer.Header().Get(HeaderRequestID), Method: r.HTTP.Method,
		Host: r.Host, Path: r.HTTP.URL.Path,
		Actor: audit.Actor{Subject: who.Subject, Email: who.Email}, Decision: decision,
		Node: r.Node, Region: r.Region, Detail: detail,
	}
	if ip := r.ClientIP(r.HTTP, r.View); ip.IsValid() {
		rec.SourceIP = ip.String()
	}

	if r.View == nil {
		return rec
	}
	rec.Manifest, rec.Revision = hex.EncodeToString(r.View.Config.Digest[:]), audit.Revision(r.View.Revision)
	if own := r.View.Keyring.Nodes[r.Node]; own != nil {
		rec.Actor.ProvisioningKey = own.ProvisioningKey
	}
	return rec
}

// SetSession adds a session's ID and signer to an audit record.
func (r *Request) SetSession(rec *audit.Record, s *session.Session) {
	rec.Actor.SessionID, rec.Actor.SigningKID = s.ID, s.KID
	rec.Actor.MintingNode, rec.Actor.MintingProvisioningKey = s.MintingNode, s.MintingKey
}

// Record writes an audit record and waits until it is durable, even if the browser disconnects. If it returns
// an error, which is always Unavailable, the caller must not proceed with the action.
func (r *Request) Record(rec *audit.Record) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(r.HTTP.Context()), recordFor)
	defer cancel()
	if err := r.AuditLog.Record(ctx, rec); err != nil {
		return fault.New(fault.Unavailable, "record %s: %w", rec.Kind, err)
	}
	return nil
}
