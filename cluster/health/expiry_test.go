package health_test

import (
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const day = 24 * time.Hour

func wantWarning(t *testing.T, name string, got []*iapmeshv1.Warning, want string) {
	t.Helper()
	if want == "" && len(got) > 0 || want != "" && (len(got) != 1 || !strings.Contains(got[0].Text+got[0].Command, want)) {
		t.Errorf("%s: warnings = %v, want one that contains %q (empty means none)", name, got, want)
	}
}

func TestJoinKeyWarningsReportExpiringKeysInUse(t *testing.T) {
	t.Parallel()
	now := time.Now()
	for name, tc := range map[string]struct {
		change func(*keyring.Key, *keyring.Node)
		want   string
	}{
		"in its last quarter": {func(*keyring.Key, *keyring.Node) {}, "join key fleet (k) expires at"},
		"before that":         {func(k *keyring.Key, _ *keyring.Node) { k.ExpiresAt = now.Add(26 * day) }, ""},
		"ended": {func(k *keyring.Key, _ *keyring.Node) {
			k.State, k.ExpiresAt = keyring.KeyExpired, now.Add(-day)
		}, "expired at"},
		"revoked":         {func(k *keyring.Key, _ *keyring.Node) { k.State = keyring.KeyRevoked }, ""},
		"rotated":         {func(k *keyring.Key, _ *keyring.Node) { k.State = keyring.KeyRetiring }, ""},
		"with a schedule": {func(k *keyring.Key, _ *keyring.Node) { k.RotateEvery = 90 * day }, ""},
		"used up":         {func(k *keyring.Key, _ *keyring.Node) { k.MaxUses, k.Uses = 1, 1 }, ""},
		"with a use left": {func(k *keyring.Key, _ *keyring.Node) { k.MaxUses, k.Uses = 2, 1 }, "(px-1)"},
		"its node left":   {func(_ *keyring.Key, n *keyring.Node) { n.State = keyring.NodeLeft }, ""},
		"its node moved":  {func(_ *keyring.Key, n *keyring.Node) { n.BoundKey = "other" }, ""},
		"of init": {func(k *keyring.Key, _ *keyring.Node) {
			k.Name, k.MaxUses, k.ExpiresAt = "bootstrap", keyring.BootstrapUses, k.NotBefore.Add(day)
		}, ""},
		"of the chart": {func(k *keyring.Key, _ *keyring.Node) { k.Name = "bootstrap" }, "join key bootstrap"},
	} {
		k := &keyring.Key{ID: "k", Name: "fleet", State: keyring.KeyActive, NotBefore: now.Add(-76 * day),
			ExpiresAt: now.Add(24 * day)}
		n := &keyring.Node{ID: "n", Name: "px-1", State: keyring.NodeActive, ProvisioningKey: k.ID, BoundKey: k.ID}
		tc.change(k, n)

		s := keyring.NewSnapshot(revision.Revision{}, keyring.Contents{Keys: map[string]*keyring.Key{k.ID: k},
			Nodes: map[string]*keyring.Node{n.ID: n}})

		wantWarning(t, name, health.JoinKeyWarnings(s, now), tc.want)
	}
}

func TestOwnerWarningsReportExpiryOnlyIfNoOtherOwnerRemains(t *testing.T) {
	t.Parallel()
	now := time.Now()
	late := now.Add(80 * day)

	for name, tc := range map[string]struct {
		left  time.Duration
		other keyring.Admin
		want  string
	}{
		"before the last quarter": {left: 23 * day},
		"in it":                   {left: 22 * day, want: "iapmesh renew admin"},
		"ended":                   {left: -day, want: "iapmesh recover admin"},
		"another owner":           {left: day, other: keyring.Admin{Role: keyring.Owner, ExpiresAt: late}},
		"an operator":             {day, keyring.Admin{Role: keyring.Operator, ExpiresAt: late}, "owner ana expires"},
		"a revoked owner":         {day, keyring.Admin{Role: keyring.Owner, ExpiresAt: late, RevokedAt: now}, "owner ana"},
	} {
		s := keyring.NewSnapshot(revision.Revision{}, keyring.Contents{Admins: map[string]*keyring.Admin{
			"a": {Name: "ana", Role: keyring.Owner, ExpiresAt: now.Add(tc.left)}, "b": &tc.other}})
		wantWarning(t, name, health.OwnerWarnings(s, now), tc.want)
	}
}
