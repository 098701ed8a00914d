package resource_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
)

func TestSettingsRejectInvalidDuplicateOrTooManyCertificates(t *testing.T) {
	t.Parallel()
	entries := func(n int) (list string) {
		for i := range n {
			list += fmt.Sprintf("{secret: apps-%d},", i)
		}
		return "certificates: [" + list + "]"
	}

	for name, c := range map[string]struct{ fields, says string }{
		"at the limit":   {entries(256), ""},
		"over the limit": {entries(257), "the limit is 256"},
		"no name":        {"certificates: [{}]", "certificates.secret"},
		"invalid name":   {"certificates: [{secret: tls/apps.pem}]", "certificates.secret"},
		"duplicate":      {"certificates: [{secret: a}, {secret: a}]", "listed twice"},
		"ACME key": {"certificates: [{secret: a}], acme: {directory_url: 'https://ca.test', " +
			"external_account: {key_id: k, hmac_key: {secret: a}}}", "use separate secrets"},
	} {
		_, err := resource.Parse("mesh.yaml", []byte("{kind: Settings, name: mesh, issuer: 'https://auth.test', "+
			"sign_in_host: auth.test, "+c.fields+"}"))
		if (err == nil) != (c.says == "") || !strings.Contains(fmt.Sprint(err), c.says) {
			t.Errorf("%s: error = %v, want %q", name, err, c.says)
		}
	}
}
