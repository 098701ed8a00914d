package setup

import (
	"context"
	"strings"
	"syscall"
	"testing"
)

func TestSetupRedirectsPort80OrReportsThatItIsInUse(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		listenProxy string
		port80      error
		want, says  string
	}{
		"free":             {"0.0.0.0:443", nil, "0.0.0.0:80", "redirects port 80"},
		"for the service":  {"[2001:db8::1]:443", syscall.EACCES, "[2001:db8::1]:80", "redirects port 80"},
		"in use":           {"0.0.0.0:443", syscall.EADDRINUSE, "", "Port 80 is in use"},
		"not the standard": {"0.0.0.0:8443", nil, "", ""},
	} {
		p := Plan{Name: "ctl-1", Region: "main", Host: "app.example.com", ListenProxy: tc.listenProxy,
			ListenMesh: "127.0.0.1:7443", DataDir: DefaultDataDir}
		p.ListenHTTP = redirectAddress(t.Context(), tc.listenProxy,
			func(context.Context, string) error { return tc.port80 })

		config, err := p.nodeConfig()
		if err != nil || config.Listen.HTTP != tc.want {
			t.Errorf("%s: listen.http is %q, want %q: %v", name, config.Listen.HTTP, tc.want, err)
		}
		if got := p.PlainHTTP(); !strings.Contains(got, tc.says) || (got == "") != (tc.says == "") {
			t.Errorf("%s: PlainHTTP = %q, want it to contain %q (or be empty if that is empty)", name, got, tc.says)
		}
	}
}
