package access_test

import (
	"crypto/rand"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	withDocs = routes + "---\n{kind: Route, name: docs, hosts: [docs.example.com], answer: {status: 200}, " +
		"identity_providers: [okta], allow: [{authenticated: true}]}\n"
	withJob      = withDocs + "---\nkind: Service\nname: job\ntokens:\n- issuer: https://ci.example.com\n  claims: {sub: a}\n"
	withAdminJob = withJob + "  admin_only: true\n"
)

func TestPreviewAccountsForAdminOnlyTokenRules(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		before, after     string
		key, gains, loses bool
	}{
		"new ordinary rule":     {before: withDocs, after: withJob, gains: true},
		"new admin_only rule":   {before: withDocs, after: withAdminJob},
		"admin_only is set":     {before: withJob, after: withAdminJob, loses: true},
		"admin_only is removed": {before: withAdminJob, after: withJob, gains: true},
		"a key remains":         {before: withJob, after: withAdminJob, key: true},
	} {
		l := leaderWithStaff(t, tc.before)
		if tc.key {
			secret := must.Get(keyring.GenerateKey([32]byte{1}, rand.Reader))
			key := must.Get(keyring.IssueKey(keyring.KeyRequest{PublicKey: secret.PublicKey(), Service: "job", Now: now}))
			l.keys = append(l.keys, state.KeyProto(&key))
		}

		p := must.Get(l.client().Preview(t.Context(), l.dryRun(t, tc.after), 0))
		if (len(p.Gains) > 0) != tc.gains || (len(p.Losses) > 0) != tc.loses || len(p.NotProven) > 0 {
			t.Errorf("%s: preview = %+v, want a proven result with gains = %v and losses = %v", name, p, tc.gains, tc.loses)
		}
	}
}

func TestExplainAccountsForAdminOnlyTokenRules(t *testing.T) {
	t.Parallel()
	for key, want := range map[string]access.Result{"": access.Different, "key-id": access.Same} {
		l := newLeader(t, withAdminJob)
		l.log.records = []audit.Record{l.allowed(func(r *audit.Record) {
			r.Route, r.Host, r.Policies = "docs", "docs.example.com", []string{"docs#0"}
			r.Actor = audit.Actor{Subject: "service/job", MintingProvisioningKey: key}
		})}

		today := must.Get(l.client().Explain(t.Context(), requestID)).Today
		if today.Result != want || strings.Contains(today.Text, "admin_only") != (key == "") {
			t.Errorf("with provisioning key %q: today's answer = %+v, want result %v, mentioning admin_only only without a key",
				key, today, want)
		}
	}
}
