package main

import (
	"testing"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestPlanWarnsAboutExpiringKeys(t *testing.T) {
	t.Parallel()
	const (
		day     = 24 * time.Hour
		soon    = "Provisioning key edge expires soon"
		expired = "Provisioning key edge has expired"
	)
	type key = iapmeshv1.ProvisioningKey
	issued := time.Now()

	for name, tc := range map[string]struct {
		key  *key // valid for 100 days
		age  time.Duration
		want string
	}{
		"new":                  {&key{}, 74 * day, ""},
		"in its last quarter":  {&key{}, 76 * day, soon},
		"expired":              {&key{State: iapmeshv1.KeyState_KEY_STATE_EXPIRED}, 101 * day, expired},
		"with uses left":       {&key{MaxUses: 2, Uses: 1}, 101 * day, expired},
		"used up":              {&key{MaxUses: 1, Uses: 1}, 101 * day, ""},
		"used up, leave_after": {&key{MaxUses: 1, Uses: 1, LeaveAfter: durationpb.New(day)}, 76 * day, soon},
		"to be rotated":        {&key{Rotator: "n-1"}, 76 * day, ""},
		"not rotated":          {&key{Rotator: "n-1"}, 101 * day, expired},
		"revoked":              {&key{State: iapmeshv1.KeyState_KEY_STATE_REVOKED}, 101 * day, ""},
	} {
		k := tc.key
		k.Name, k.NotBefore, k.ExpiresAt = "edge", timestamppb.New(issued), timestamppb.New(issued.Add(100*day))
		if k.State == iapmeshv1.KeyState_KEY_STATE_UNSPECIFIED {
			k.State = iapmeshv1.KeyState_KEY_STATE_ACTIVE
		}

		var diags diag.Diagnostics
		warnOfExpiry(k, issued.Add(tc.age), &diags)

		got := ""
		for _, d := range diags.Warnings() {
			got += d.Summary()
		}
		if got != tc.want {
			t.Errorf("%s: warning = %q, want %q", name, got, tc.want)
		}
	}
}
