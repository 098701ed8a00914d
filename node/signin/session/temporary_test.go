package session_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// No new view arrives after the approval, as in a partitioned region, so only a timer can end the request.
func TestRequestIsCanceledWhenTemporaryMembershipExpires(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	m.apply(settingsYAML + routesYAML +
		"\n---\n{kind: TemporaryGroup, name: root, requesters: [okta/eng], approvers: [okta/leads], max: 4h}")
	_, signedIn := m.signIn("eu")
	s := *signedIn
	s.Identity.Groups = []string{"okta/eng"}

	synctest.Test(t, func(t *testing.T) {
		const lasts = 10*time.Second + time.Millisecond
		e := state.PutAccessRequest(&iapmeshv1.AccessRequest{Id: "1", Group: "root", Epoch: m.view.Revision.Epoch,
			Requester: &iapmeshv1.AccessPerson{Subject: s.Identity.Subject}, EndsAt: state.Stamp(time.Now().Add(lasts)),
			State: iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_APPROVED})
		view, err := state.Build([]store.Entry{e}, m.view.Revision)
		if err != nil {
			t.Fatal(err)
		}
		view.Keyring, view.Config = m.view.Keyring, m.view.Config

		live := session.NewLive(session.LiveConfig{})
		go live.Run(t.Context())
		live.Recheck(view)
		ctx, release := live.Register(t.Context(), session.Entry{View: view, Session: &s, Route: m.route("billing"),
			Temporary: []string{"temporary/root"}, Decide: func(*state.View) error { return errDenied }})
		defer release()

		began := time.Now()
		<-ctx.Done()
		if late := time.Since(began) - lasts; late < 0 || late > time.Second/2 {
			t.Errorf("the request was canceled %s after the membership ended (cause %v), want within 500ms",
				late, context.Cause(ctx))
		}
	})
}
