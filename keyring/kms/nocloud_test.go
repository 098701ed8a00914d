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
		t.Fatal("no key provider has a name")
	}

	for scheme, opener := range openers {
		_, err := opener.OpenKeeperURL(t.Context(), &url.URL{Scheme: scheme, Host: "key"})
		if err == nil || !strings.Contains(err.Error(), "was built without "+scheme) {
			t.Errorf("%s: %v", scheme, err)
		}
	}
}
