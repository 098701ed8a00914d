package main

import (
	"time"

	"github.com/hashicorp/terraform-plugin-framework/diag"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// warnOfExpiry warns if a key that may still be needed has expired or is in the last quarter of its lifetime.
// The mesh warns only about keys that have nodes, which misses an auto scaling group that has scaled to zero.
func warnOfExpiry(k *iapmeshv1.ProvisioningKey, now time.Time, diags *diag.Diagnostics) {
	switch k.State {
	case iapmeshv1.KeyState_KEY_STATE_ACTIVE, iapmeshv1.KeyState_KEY_STATE_EXHAUSTED,
		iapmeshv1.KeyState_KEY_STATE_EXPIRED:
	default:
		return
	}

	// A used-up key is no longer needed, unless it sets leave_after, in which case a departing node frees up a
	// use.
	if k.MaxUses > 0 && k.Uses >= k.MaxUses && k.LeaveAfter.AsDuration() == 0 {
		return
	}

	remedy := "For a new key, increment key_wo_version, and the version of any secret that key_wo is read from."
	if k.Rotator != "" {
		remedy = "Its rotator has not replaced it. For the cause, run iapmesh status."
	}
	remedy += " If the key is no longer needed, remove the resource."

	expires := k.ExpiresAt.AsTime()
	switch left := expires.Sub(now); {
	case left <= 0:
		diags.AddWarning("Provisioning key "+k.Name+" has expired",
			"Key "+k.Id+" expired at "+phrase.Time(expires)+". "+remedy)
	case left < expires.Sub(k.NotBefore.AsTime())/4 && k.Rotator == "":
		diags.AddWarning("Provisioning key "+k.Name+" expires soon",
			"Key "+k.Id+" expires at "+phrase.Time(expires)+". "+remedy)
	}
}
