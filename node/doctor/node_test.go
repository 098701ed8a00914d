package doctor_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestRemedyMentionsDNSOnlyForPublicProxies(t *testing.T) {
	for kind, edit := range map[string]func(*keyring.Node){
		"public":   func(*keyring.Node) {},
		"private":  func(n *keyring.Node) { n.Private = true },
		"dial_out": func(n *keyring.Node) { n.Addresses.DialOut = true },
	} {
		w := newTestMesh(t, nil, "eu/px")
		edit(w.view.Keyring.Nodes["px"])
		w.nodes["px"].Unready = func() []string { return []string{"it stops"} }

		resp, err := w.nodes["px"].CheckNode(t.Context(), nil)
		must.Do(t, err)

		var remedy string
		for _, c := range resp.Checks {
			if c.Object == "node px" {
				remedy = c.Remedy
			}
		}
		if remedy == "" || strings.Contains(remedy, "DNS") != (kind == "public") {
			t.Errorf("%s node: remedy = %q, want one that mentions DNS only for a public node", kind, remedy)
		}
	}
}
