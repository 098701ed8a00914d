//go:build nocloud

package kms_test

import (
	"net/url"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/keyring/kms"
)

func TestNoCloudBuildReportsMissingSupport(t *testing.T) {
	t.Parallel()
	openers := kms.Openers(kms.Config{})
	if len(openers) == 0 {
		t.Fatal("Openers returned no schemes, want the cloud schemes even in a nocloud build")
	}

	for scheme, opener := range openers {
		_, err := opener.OpenKeeperURL(t.Context(), &url.URL{Scheme: scheme, Host: "key"})
		if err == nil || !strings.Contains(err.Error(), "was built without "+scheme) {
			t.Errorf("OpenKeeperURL(%s): got error %v, want one saying that the binary was built without this scheme",
				scheme, err)
		}
	}
}
