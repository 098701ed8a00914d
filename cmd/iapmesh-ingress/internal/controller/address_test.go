package controller_test

import (
	"errors"
	"testing"
	"time"
)

func TestIngressKeepsItsAddressWhileItHasRoutes(t *testing.T) {
	tests := map[string]struct {
		reason string
		cause  func(*fixture)
	}{
		"suspended editors": {"Invalid", func(f *fixture) { f.zones = []string{"another"} }},
		"missing Service":   {"Invalid", func(f *fixture) { f.noBackend = true }},
		"invalid edit":      {"Invalid", func(f *fixture) { f.annotate("orders", "alow: []") }},
		"invalid edit without the proxies' Service": {"Invalid", func(f *fixture) {
			f.proxyIP = ""
			f.annotate("orders", "alow: []")
		}},
		"edit while the mesh refuses the controller": {"NotSynced", func(f *fixture) {
			f.meshErr = errors.New("the restore is not confirmed")
			f.annotate("orders", onlyLeads)
		}},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T, f *fixture) {
				f.create("orders", "orders")
				f.settle()

				test.cause(f)
				f.advance(2 * time.Minute)
				f.stop()
				f.start()
				f.advance(2 * time.Minute)
				f.wantReport("orders", test.reason, "")
				if f.statusWrites != 1 {
					t.Errorf("status writes = %d, want only the initial one", f.statusWrites)
				}
			})
		})
	}
}

func TestIngressKeepsItsAddressWhileTheProxiesHaveNone(t *testing.T) {
	simulate(t, func(t *testing.T, f *fixture) {
		f.create("orders", "orders")
		f.create("invalid", "invalid")
		f.settle()

		f.annotate("invalid", "alow: []")
		f.proxyIP = "None"
		f.advance(2 * time.Minute)
		if f.statusWrites != 2 {
			t.Errorf("status writes = %d, want only the initial one for each of the 2 Ingresses", f.statusWrites)
		}
	})
}

func TestInvalidIngressTracksProxyAddressesWhileItHasRoutes(t *testing.T) {
	simulate(t, func(t *testing.T, f *fixture) {
		f.create("orders", "orders")
		f.settle()

		f.annotate("orders", "alow: []")
		f.proxyIP = "192.0.2.2"
		f.settle()
		if got := f.ingresses["orders"].Status.LoadBalancer.Ingress; len(got) != 1 || got[0].IP != f.proxyIP {
			t.Errorf("addresses of the Ingress = %v, want only %s", got, f.proxyIP)
		}

		f.setHost("orders", "elsewhere")
		f.settle()
		f.wantRoute("orders", "none")
		f.wantReport("orders", "Invalid", "has no routes")
	})
}
