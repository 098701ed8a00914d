//go:build !nocloud

package objects

import (
	"strings"
	"testing"

	"github.com/aws/aws-sdk-go-v2/credentials/processcreds"
)

// The test sends no request and consults no other source of credentials.
func TestCredentialProcessOutputIsOmittedFromErrors(t *testing.T) {
	t.Parallel()
	chain := defaultChain{provider: processcreds.NewProvider(`echo 'Notice {"SecretAccessKey": "hunter2"}'`)}
	if _, err := chain.credentials(t.Context()); err == nil || strings.Contains(err.Error(), "hunter2") {
		t.Errorf("credentials: got error %v, want an error without the secret", err)
	}
}
