package adminrefusals

import (
	"errors"
	"net"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/callsource"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/adminsession"
)

// OfSession returns the audit record for err if a session was revoked or has lost its role. It returns nil
// for any other error, including an expired session, which is normal.
func OfSession(err error, call string, now time.Time) *audit.Record {
	invalid, ok := errors.AsType[*adminsession.InvalidError](err)
	if !ok || errors.Is(err, adminsession.ErrExpired) {
		return nil
	}

	by := audit.Actor{Subject: invalid.Subject, Email: invalid.Email, SessionID: invalid.SessionID}
	record := Denied(by, call, err, now)
	switch {
	case fault.CodeOf(err) == diag.ErrorAccountBlocked:
		record.Detail[diag.DetailCause] = diag.CauseBlocked
	case errors.Is(err, adminsession.ErrRevoked):
		record.Detail[diag.DetailCause] = diag.CauseRevoked
	}
	return record
}

// ProfileRefused records a connection attempt with a revoked or expired profile. It is the callback for
// peer.Config.AdminRefused.
func (r *Recorder) ProfileRefused(admin *keyring.Admin, remote net.Addr, why error) {
	record := Denied(audit.Actor{Subject: "admin/" + admin.Name}, "connect", why, r.cfg.Now())
	record.Detail["profile"] = admin.ID
	if !admin.RevokedAt.IsZero() {
		record.Detail[diag.DetailCause] = diag.CauseRevoked
	}
	r.Record(callsource.Parse(remote.String()), record)
}
