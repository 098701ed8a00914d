package cli_test

import (
	"crypto/x509"
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
)

func TestRemedyForExpiredControlNodeDoesNotBlameProfile(t *testing.T) {
	t.Parallel()
	c := &cli.Context{Client: &profile.Client{}}

	for want, cause := range map[string]error{
		"Start the control nodes that are down": x509.CertificateInvalidError{Reason: x509.Expired, Detail: "today"},
		"Check control_nodes in the profile":    x509.UnknownAuthorityError{},
	} {
		err := fault.WithCode(fmt.Errorf("the server is not trusted: %s", cause.Error()), diag.ErrorServerNotTrusted)
		if got := c.Remedy(nil, err); !strings.Contains(got, want) {
			t.Errorf("Remedy(%v) = %q, want %q in it", err, got, want)
		}
	}
}
