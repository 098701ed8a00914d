package rollout

import (
	"strings"
	"testing"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestStatusWithoutUsersKeepsEveryWarning(t *testing.T) {
	t.Parallel()
	status := &iapmeshv1.Status{Warnings: []*iapmeshv1.Warning{
		{Kind: iapmeshv1.WarningKind_WARNING_KIND_SELF_APPROVAL, Text: "maria approved their own request"},
		{Kind: iapmeshv1.WarningKind_WARNING_KIND_RULE, Objects: []string{"user/okta/maria"}},
		{Kind: iapmeshv1.WarningKind_WARNING_KIND_DISK, Text: "the disk is almost full"},
	}}

	got := withoutUsers(status)
	text := got.String()
	if len(got.Warnings) != 3 || strings.Contains(text, "maria") || !strings.Contains(text, "the disk") {
		t.Errorf("status = %v, want all three warnings, without the user", got)
	}
}
