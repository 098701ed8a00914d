package doctor_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/platformtest"
)

func TestControlNodesCheckTokenIssuersOfKeys(t *testing.T) {
	t.Parallel()
	w, up, down := newTestMesh(t, nil, "eu/px"), platformtest.Start(t), platformtest.Start(t)
	down.Down.Store(true)
	w.view.Keyring.Keys = map[string]*keyring.Key{
		"1": {Name: "up", State: keyring.KeyActive, Token: &keyring.TokenRule{Issuer: up.URL, CA: up.CA}},
		"2": {Name: "down", State: keyring.KeyActive, Token: &keyring.TokenRule{Issuer: down.URL, CA: down.CA}},
		"3": {Name: "held", State: keyring.KeyActive, Token: &keyring.TokenRule{Issuer: down.URL, Keys: down.Keys()}},
		"4": {Name: "over", State: keyring.KeyRevoked, Token: &keyring.TokenRule{Issuer: down.URL}},
	}

	const ok, finding = iapmeshv1.CheckResult_CHECK_RESULT_OK, iapmeshv1.CheckResult_CHECK_RESULT_FINDING
	for node, want := range map[string]map[string]iapmeshv1.CheckResult{
		"ctl": {"up": ok, "down": finding, "held": ok}, "px": {},
	} {
		resp, err := w.nodes[node].CheckNetwork(t.Context(), &iapmeshv1.CheckNetworkRequest{})
		must.Do(t, err)
		for _, c := range resp.Checks {
			if _, key, found := strings.Cut(c.Object, " of key "); found {
				if want[key] != c.Result {
					t.Errorf("node %s returned the unexpected issuer check %v", node, c)
				}
				delete(want, key)
			}
		}
		if len(want) > 0 {
			t.Errorf("node %s did not check the issuers of these keys: %v", node, want)
		}
	}
}
