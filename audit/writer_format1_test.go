package audit_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/audit"
)

func TestProxyOfRelease01MayOnlyRecordOwnStandDown(t *testing.T) {
	t.Parallel()
	proxy := &audit.Writer{Node: "n-1", Proxy: true}
	stopped := audit.Record{Kind: audit.KindRevocation,
		Detail: map[string]string{"action": "node.stand-down", "state": "quarantined", "put_out": "2026-01-01T00:00:00Z"}}

	if objection := proxy.Implausible(&stopped); objection != "" {
		t.Errorf("the proxy's own stand-down record is rejected as implausible: %s", objection)
	}

	byAdmin := stopped
	byAdmin.Actor.Subject = "admin/ana"
	for _, r := range []audit.Record{stopped.With("action", "revoke.node"), stopped.With("value", "n-2"), byAdmin} {
		if proxy.Implausible(&r) == "" {
			t.Errorf("record %+v is accepted from a proxy, want it rejected as implausible", r)
		}
	}
}
