package health_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestAdviceForFailingAccountSuggestsBlockingIt(t *testing.T) {
	t.Parallel()
	got := health.AdviceAbout(&iapmeshv1.Warning{
		Kind: iapmeshv1.WarningKind_WARNING_KIND_IDENTITY_PROVIDER, Code: diag.WarnAccountCheck,
	})
	if !strings.Contains(got.Title, "account") || !strings.Contains(got.Do, "block it") {
		t.Errorf("advice = %+v, want a title about the account and the suggestion to block it", got)
	}
}
