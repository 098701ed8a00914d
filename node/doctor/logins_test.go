package doctor_test

import (
	"context"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
)

func logins(logIn func(caller string) map[string]error) func() []*proxy.Target {
	return func() []*proxy.Target {
		return []*proxy.Target{{Config: upstream.Config{URL: "ssh://build"}, Routes: []string{"build"},
			LogIn: func(_ context.Context, caller string, _ time.Duration) map[string]error { return logIn(caller) }}}
	}
}

func TestLoginCheckReportsEachAccount(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newTestMesh(t, []string{"app.test"}, "eu/px")
		w.mesh.Caller = func(context.Context) string { return "admin/ana" }
		w.nodes["px"].Targets = logins(func(caller string) map[string]error {
			return map[string]error{"a": nil, "b": &probe.Failure{Cause: "refused for " + caller, Remedy: "repair it"},
				"c": &probe.Unproved{Cause: "who knows", Remedy: "try it"}, "d": context.DeadlineExceeded}
		})

		const build = " upstreams upstream ssh://build of route build [eu/px] "
		wantChecks(t, w.diagnose(), "OK"+build+"the mesh can log in as a", "OK"+build, "FINDING"+build+"refused for admin/ana",
			"NOT_CHECKED"+build+"who knows", "FINDING"+build+"it did not respond within 4s")
	})
}

func TestLoginCheckAlwaysUsesFirstAvailableProxy(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newTestMesh(t, []string{"app.test"}, "eu/px-1", "eu/px-2")
		for _, n := range []string{"px-1", "px-2"} {
			w.nodes[n].Targets = logins(func(string) map[string]error { return map[string]error{"a": nil} })
		}
		const from = "OK upstreams upstream ssh://build of route build "
		w.nodes["px-1"].Unready = func() []string {
			<-time.After(time.Second)
			return nil
		}

		wantChecks(t, w.diagnose(), from+"[eu/px-1]")
		w.hanging = "px-1"
		wantChecks(t, w.diagnose(), from+"[eu/px-2]")
	})
}
