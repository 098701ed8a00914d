package console_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/platformtest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestPagesShowKeyTokenRuleAndNodeTokenIssuer(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh, platform := nodetest.StartWithConsole(t, "eu-west"), platformtest.Start(t)
	key := mesh.IssueKey("pods", func(r *iapmeshv1.IssueKeyRequest) {
		r.PublicKey, r.TokenPublicKey = nil, r.PublicKey
		r.TokenRule = &iapmeshv1.TokenRule{Issuer: platform.URL, Keys: platform.Keys(),
			Claims: []*iapmeshv1.TokenClaim{{Name: "sub", Values: []string{"system:serviceaccount:mesh:*"}}}}
	})

	const audience = "iapmesh:join:pods@mesh.test"
	file := filepath.Join(t.TempDir(), "token")
	if err := os.WriteFile(file, []byte(platform.Pod(audience, mesh.Now(), nil)), 0o600); err != nil {
		t.Fatal(err)
	}
	pod := mesh.AddNodeWith("pod", nodetest.NodeOptions{Key: key, Token: node.JoinToken{File: file}})

	a := signIn(t, mesh, mesh.In("eu-west"), ana)
	for path, texts := range map[string][]string{
		"/keys/" + key.ID:        {platform.URL, "sub=system:serviceaccount:mesh:*", audience, "SHA-256"},
		"/nodes/" + pod.NodeID(): {"by " + platform.URL, platformtest.Subject},
	} {
		page := a.get(path).text
		for _, text := range texts {
			if !strings.Contains(page, text) {
				t.Errorf("page %s lacks %q:\n%s", path, text, page)
			}
		}
	}
}
