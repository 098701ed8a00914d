package node_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node"
)

func TestInvalidKubernetesTokensConfigIsRejected(t *testing.T) {
	t.Parallel()
	const (
		base  = "{name: a, region: eu, listen: {mesh: '127.0.0.1:1', proxy: '127.0.0.1:2'}, kubernetes_tokens: "
		files = ", ca_file: ca.crt, token_file: token}"
		good  = "{name: prod, url: 'https://kubernetes.default.svc'" + files
	)

	for rest, want := range map[string]string{
		"[" + good + "]":                                   "",
		"[" + good + ", " + good + "]":                     "duplicate name",
		"[" + good + "], roles: [control]":                 "only a node with the proxy role",
		"[{url: 'https://a'" + files + "]":                 "kubernetes_tokens[0].name",
		"[{name: prod, url: 'http://a'" + files + "]":      "expected https://HOST",
		"[{name: prod, url: 'https://a/api'" + files + "]": "expected https://HOST",
		"[{name: prod, url: 'https://a', token_file: t}]":  "ca_file and token_file are required",
	} {
		c, err := node.ReadConfig("node.yaml", strings.NewReader(base+rest+"}"))
		if err == nil {
			err = c.Validate()
		}
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("kubernetes_tokens: %s: got error %v, want %q (empty means no error)", rest, err, want)
		}
	}
}
