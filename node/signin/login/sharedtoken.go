package login

import (
	"context"
	"crypto/rand"

	"github.com/iapmesh/iapmesh/node/signin/idpclient"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// keepSharedToken sends the refresh token of a failed sign-in to the leader, if that token has replaced the
// token of the user's other sign-ins (docs/decisions/0123). The message has no renewal key, so it creates no
// sign-in.
//
// The console and admin login do not need this, because they never request offline_access.
func (v *visit) keepSharedToken(p *idpclient.Provider, found idpclient.Proof) {
	if found.RefreshToken == "" || !p.SharesRefreshToken() {
		return
	}

	now := state.Stamp(v.cfg.Now())
	err := v.cfg.Outbox.SignIn(context.WithoutCancel(v.HTTP.Context()), &iapmeshv1.SignIn{
		SessionId: rand.Text(), Identity: &iapmeshv1.UserIdentity{Subject: found.Who.Subject},
		Revision: state.RevisionProto(v.View.Revision), SignedInAt: now, CheckedAt: now,
		RefreshToken: found.RefreshToken,
	})
	if err != nil {
		v.cfg.Logger.Warn("a refresh token could not be stored: its user has to sign in again",
			"subject", found.Who.Subject, "error", err)
	}
}
