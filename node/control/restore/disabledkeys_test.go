package restore

import (
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag/wording"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/keyname"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

func TestWarningSuggestsResumingOrRevokingKeyDisabledByRestore(t *testing.T) {
	t.Parallel()
	const resume, replace = "iapmesh suspend key k --undo", "iapmesh revoke key k --cascade keep"
	const rotated = wording.RotatedTo + "abcdefghijklmnop"
	now := time.Now()
	earlier := keyring.Restoration{Statement: keyring.RestorationStatement{NewEpoch: 2}}
	newer := earlier.Unlisted()

	for name, tc := range map[string]struct {
		reason string
		change func(*keyring.Contents)
		want   string
	}{
		"newer than the snapshot":  {reason: newer, want: resume},
		"resumed after it":         {reason: wording.SuspendedAgain + "audit", want: resume},
		"successor lost":           {reason: rotated, want: replace},
		"excluded":                 {reason: earlier.HeldByRestore(), want: replace},
		"excluded, by the log":     {reason: keyname.Excluded, want: replace},
		"suspended by an operator": {reason: "rotated to another team"},

		"recreated mesh": {newer, func(c *keyring.Contents) { c.Restoration.Statement.SeedNode = "n" }, replace},
		"unconfirmed":    {newer, func(c *keyring.Contents) { c.Restoration.Phase = keyring.RestorationAwaiting }, ""},
		"expired":        {newer, func(c *keyring.Contents) { c.Keys["k"].ExpiresAt = now.Add(-time.Hour) }, ""},
		"successor revoked": {rotated, func(c *keyring.Contents) {
			c.Keys["k"].Successor = "next"
			c.Keys["next"] = &keyring.Key{ID: "next", Name: "edge", Predecessor: "k", State: keyring.KeyRevoked}
		}, ""},
		"predecessor in its grace period": {newer, func(c *keyring.Contents) {
			c.Keys["k"].Predecessor = "old"
			c.Keys["old"] = &keyring.Key{ID: "old", Name: "edge", Successor: "k", State: keyring.KeyRetiring}
		}, resume},
		"never took over": {newer, func(c *keyring.Contents) {
			c.Keys["k"].Predecessor = "old"
			c.Keys["old"] = &keyring.Key{ID: "old", Name: "edge", State: keyring.KeyActive}
		}, ""},
		"name reused": {rotated, func(c *keyring.Contents) {
			c.Keys["new"] = &keyring.Key{ID: "new", Name: "edge", State: keyring.KeyActive, CreatedAt: now}
		}, ""},
	} {
		c := keyring.Contents{
			Keys: map[string]*keyring.Key{"k": {ID: "k", Name: "edge", State: keyring.KeySuspended, Reason: tc.reason}},
			Restoration: &keyring.Restoration{Phase: keyring.RestorationConfirmed,
				Statement: keyring.RestorationStatement{Kind: keyring.RestoreSnapshot, NewEpoch: 3}},
		}
		if tc.change != nil {
			tc.change(&c)
		}

		got := ""
		view := &state.View{Keyring: keyring.NewSnapshot(revision.Revision{}, c), Config: &resource.Configuration{}}
		for _, w := range disabledKeyWarnings(view, now) {
			got += w.Text
		}

		if (got == "") != (tc.want == "") || !strings.Contains(got, tc.want) ||
			tc.want != resume && strings.Contains(got, "--undo") {
			t.Errorf("%s: warning = %q, want it to suggest %q", name, got, tc.want)
		}
	}
}
