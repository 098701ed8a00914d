package login

import (
	"fmt"
	"maps"
	"net/http"
	"strings"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node/internal/outbox"
	"github.com/iapmesh/iapmesh/node/login/internal/web"
	"github.com/iapmesh/iapmesh/node/session"
)

// recordSignIn returns once it is on disk that a session began on a host: at the sign-in host, by a provider,
// or, at a route's host, by a ticket.
func (v *visit) recordSignIn(s *session.Session, t web.Target, provider, by string) error {
	r := v.NewRecord(audit.KindSignIn, audit.Allow, s.Identity, map[string]string{
		"provider": provider, "by": by, "target": t.Host, "amr": strings.Join(s.Identity.AMR, " "),
	})
	maps.Copy(r.Detail, s.Identity.SignInDetail())
	if s.Identity.GroupsUnknown {
		r.Detail["groups"] = "not known"
		if v.noGroups != nil {
			r.Detail["groups"] += fmt.Sprintf(": %.300s", v.noGroups.Error())
		}
	}
	v.SetSession(r, s)
	return v.Record(r)
}

// recordBlocked is for a user who proved who they are, and may not sign in. It waits for the disk.
func (v *visit) recordBlocked() error {
	r := v.NewRecord(audit.KindSignIn, audit.Deny, v.Who, map[string]string{"provider": v.Provider})
	if block := v.View.Keyring.BlockOf(&v.Who); block != nil && block.Value != v.Who.Subject {
		r.Detail["blocked_account"] = block.Value // which has the same address
	}
	r.Reason, r.Status = "an administrator has blocked this user", http.StatusForbidden
	r.Detail[diag.DetailCause] = diag.CauseBlocked
	v.Recorded = true
	return v.Record(r)
}

func (v *visit) recordSignOut(s *session.Session, result outbox.Result) error {
	reach := "this browser"
	if result == outbox.Delivered {
		reach = "every region"
	}
	r := v.NewRecord(audit.KindSignOut, audit.Allow, s.Identity, map[string]string{"ended": reach})
	if result == outbox.Queued {
		r.Detail["queued"] = "true"
	}
	v.SetSession(r, s)
	return v.Record(r)
}
