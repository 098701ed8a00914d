package meshpages

import (
	"fmt"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func showSessionKeys(r *web.Request) (*web.Page, error) {
	f, now := &ui.Progress{ID: web.ProgressID}, r.Now()
	for _, n := range r.View.Keyring.NodesByRegion() {
		if !n.Trusted() || !n.HasRole(keyring.RoleProxy) {
			continue
		}
		switch k, s := r.View.Keyring.ActiveSessionKey(n.ID), r.NodeStatus(n); {
		case k != nil && !k.RotateRequested:
			f.Add(n, ui.NodeDone, "Signing since "+ui.ExactTime(k.ActiveAt, now))
		case web.IsResponding(n, s) || r.NoLeader:
			f.Add(n, ui.NodeWaiting, "Generating a new key")
		default:
			f.Add(n, ui.NodeLate, ui.NoResponse(s.GetReportedAt(), now))
			f.Advice = "An unresponsive proxy generates its new key when it reconnects."
		}
	}

	f.Heading = fmt.Sprintf("%d of %s %s with the newest key", f.Done, ui.Count(f.All, "proxy"),
		ui.Plural(f.Done, "signs", "sign"))

	data := struct {
		Action *ui.Action
		Needs  string
	}{Needs: r.RoleHint(keyring.Operator, "rotate keys")}
	if r.HasRole(keyring.Operator) {
		data.Action = &ui.Action{URL: "/session-keys", Do: "rotate",
			Text: "Rotate the keys of " + ui.Count(f.All, "proxy") + " now",
			Note: "A new key starts signing once every live node can verify it. No one is signed out."}
	}

	return &web.Page{Section: "Keys", Title: "Session keys", Heading: "Session keys", Progress: f, Live: true,
		Data: data,
		Lead: "Each proxy signs sessions with its own key, which never leaves the proxy. The mesh rotates " +
			"these keys automatically every " +
			ui.Duration(time.Duration(r.View.Config.Settings.SessionKeyRotation)) + ".",
		Command: "iapmesh rotate session-keys --kind session --wait"}, nil
}

func rotateSessionKeys(r *web.Request) (string, error) {
	resp, err := web.Call(r, iapmeshv1.NewKeyServiceClient, iapmeshv1.KeyServiceClient.RotateSigningKeys,
		&iapmeshv1.RotateSigningKeysRequest{Kind: iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_SESSION})
	if err == nil {
		r.AwaitRevision(state.RevisionOf(resp.Rollout.GetRevision()))
	}
	return "/session-keys", err
}
