package followers_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/leader/followers"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
)

// Each proxy follows a random history through the filter, and catches up from time to time. It must then
// make the same decisions as it would with the full state.
func TestFilteredViewDecidesLikeFullState(t *testing.T) {
	t.Parallel()
	for seed := range uint64(4) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			t.Parallel()
			h := newHistory(t, seed)
			tokens := map[string]string{} // the newest token of each key, by kid
			differed := false

			for range 40 {
				for range 3 {
					h.step()
				}

				p := pick(h, h.proxies...)
				filtered := h.catchUp(p)
				if token, s, err := h.signIn(p, filtered); err == nil {
					tokens[s.KID] = token
				}

				want, got := h.decide(p, h.view, tokens), h.decide(p, filtered, tokens)
				trimmed := cmpopts.IgnoreFields(keyring.SigningKey{}, "Region", "ProvisioningKey")
				if diff := cmp.Diff(want, got, trimmed); diff != "" {
					t.Fatalf("decisions of proxy %s at revision %s differ (-full +filtered):\n%s", p.id, h.revision(), diff)
				}
				for kid := range tokens {
					key := filtered.Keyring.SigningKeys[kid]
					differed = differed || key != nil && key.State != h.view.Keyring.SigningKeys[kid].State
				}
			}

			if !differed {
				t.Error("no token was checked against a record that the filter left outdated, so this seed does not exercise the filter")
			}
		})
	}
}

// catchUp sends a proxy the commits that it has missed, or sometimes the whole state, and returns its view.
func (h *history) catchUp(p *proxy) *state.View {
	receive := func(e store.Entry) {
		if !e.Deleted {
			e.Value = state.ForFollowers(e.Key, e.Value)
		}
		p.copy.apply(e)
	}

	if p.copy == nil || h.random.IntN(8) == 0 {
		p.copy, p.applied = records{}, len(h.commits)
		for _, e := range h.records {
			receive(e)
		}
	}

	for _, e := range slices.Concat(h.commits[p.applied:]...) {
		if e.Deleted || slices.Contains([]string{"", p.id}, followers.Recipient(e.Key, e.Value)) {
			receive(e)
		}
	}
	p.applied = len(h.commits)
	return h.build(p.copy)
}

func (h *history) signIn(p *proxy, view *state.View) (string, *session.Session, error) {
	return session.NewMinter(p.keys, h.clock).Mint(view,
		session.Grant{ID: "session-of-ana", Identity: identity.Identity{Subject: "okta/ana", AuthTime: start}})
}

// decisions holds the conclusions that a proxy draws from a view. Outcomes are error texts, so the reasons
// must match too.
type decisions struct {
	NewToken        string // signatures are deterministic
	OwnKeys         []*keyring.SigningKey
	Verifying       []string
	Accepts, Renews map[string]string // by kid
	Nodes           map[string]nodeFacts
	AsksUnspecified bool
	Denials         []keyring.Denial // the denials that the proxy would report after a restore
}

type nodeFacts struct {
	Trusted, TokensCount, Release02 bool
	BoundKey                        string
	Lacks                           []string
}

// featuresThatFollowersRead lists the node features that proxies and aggregators of release 0.6 check for.
var featuresThatFollowersRead = []string{feature.AuditLogEnd, "entrance", "relay",
	"offline-sign-ins", "partial-groups", "strict-groups-digest"}

func (h *history) decide(p *proxy, view *state.View, tokens map[string]string) decisions {
	token, _, err := h.signIn(p, view)
	d := decisions{
		NewToken: fmt.Sprint(token, err), OwnKeys: view.Keyring.SigningKeysOf(p.id),
		Accepts: map[string]string{}, Renews: map[string]string{}, Nodes: map[string]nodeFacts{},
		AsksUnspecified: view.AsksUnspecified("okta"), Denials: view.Keyring.Denials(),
	}
	for _, key := range view.Keyring.VerifyingKeys(keyring.SigningSession) {
		d.Verifying = append(d.Verifying, key.KID)
	}

	verifier := session.NewVerifier(session.Config{Now: h.clock})
	for kid, token := range tokens {
		_, err := verifier.Identify(view, token)
		d.Accepts[kid] = fmt.Sprint(err)
		_, err = session.Renewable(view, token, h.now)
		d.Renews[kid] = fmt.Sprint(err)
	}

	for id, n := range view.Keyring.Nodes {
		d.Nodes[id] = nodeFacts{Trusted: n.Trusted(), TokensCount: n.TokensCount(), BoundKey: n.BoundKey,
			Release02: len(n.Features) == 0, Lacks: feature.Missing(featuresThatFollowersRead, n.Features)}
	}
	return d
}
