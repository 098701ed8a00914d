package login

import (
	"fmt"
	"maps"
	"net/http"
	"strings"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/outbox"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// recordSignIn audits the start of a session on a host, and waits until the record is durable. A session
// starts either at the sign-in host, through a provider, or at a route's host, through a ticket.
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

// recordBlocked audits the refusal of a user who authenticated but is blocked. It waits until the record is
// durable.
func (v *visit) recordBlocked() error {
	r := v.NewRecord(audit.KindSignIn, audit.Deny, v.Who, map[string]string{"provider": v.Provider})
	if block := v.View.Keyring.BlockOf(&v.Who); block != nil && block.Value != v.Who.Subject {
		r.Detail["blocked_account"] = block.Value // another account with the same email address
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
