package node_test

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/secretpath"
	"github.com/iapmesh/iapmesh/node"
)

const pastedKey = "MC4CAQAwBQYDK2VwBCIEIHk7u/3mZq0Rb1xTnE9vWd+LpA4sYc2JgF8hXe5oKiUt"

func TestReadConfigRejectsSecretGivenInsteadOfPath(t *testing.T) {
	t.Parallel()
	pem := strconv.Quote("-----BEGIN PRIVATE KEY-----\n" + pastedKey + "\n-----END PRIVATE KEY-----\n")

	for field, format := range map[string]string{
		"join.key.file":                           "join: {key: {file: %s}}",
		"join.key.env":                            "join: {key: {env: %s}}",
		"join.key.credential":                     "join: {key: {credential: %s}}",
		"join.token.file":                         "join: {token: {file: %s}}",
		"tls.certificates[0].key_file":            "tls: {certificates: [{cert_file: a.pem, key_file: %s}]}",
		"store.tls.key_file":                      "store: {tls: {key_file: %s}}",
		"kubernetes_tokens[0].token_file":         "kubernetes_tokens: [{token_file: %s}]",
		"tracing.token.file":                      "tracing: {token: {file: %s}}",
		"control.dns_challenge.key.file":          "control: {dns_challenge: {key: {file: %s}}}",
		"audit.export[0].token.file":              "audit: {export: [{token: {file: %s}}]}",
		"audit.bucket.secret_access_key.file":     "audit: {bucket: {secret_access_key: {file: %s}}}",
		"rotate[0].secret_store.vault.token.file": "rotate: [{secret_store: {vault: {token: {file: %s}}}}]",
	} {
		for _, value := range []string{pem, pastedKey} {
			_, err := node.ReadConfig("node.yaml", strings.NewReader(fmt.Sprintf(format, value)))

			got := fmt.Sprint(err)
			if !strings.Contains(got, field+": expected a") || strings.Contains(got, pastedKey[:16]) {
				t.Errorf("%s: error = %q, want the field's name without its value", field, got)
			}
		}
	}
}

// Flags and environment variables change a configuration after it was read.
func TestValidateRejectsSecretGivenInsteadOfPath(t *testing.T) {
	t.Parallel()
	c := node.DefaultConfig()
	c.Join.Token.File = pastedKey

	if err := c.Validate(); !errors.Is(err, secretpath.ErrContents) {
		t.Errorf("Validate = %v, want ErrContents", err)
	}
}
