package controller_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	onlyLeads = "allow: [{groups: [okta/leads]}]"
	// Only validation of the whole configuration reveals that this schedule does not exist.
	unknownSchedule = "allow: [{groups: [okta/shop], hours: [office]}]"
)

func TestIdleOrRestartedControllerMakesNoRedundantWrites(t *testing.T) {
	simulate(t, func(t *testing.T, f *fixture) {
		f.create("orders", "orders")
		f.create("broken", "broken")
		f.annotate("broken", "alow: []")
		f.settle()
		f.wantReport("orders", "Published", "in force on 3 nodes")
		f.wantReport("broken", "Invalid", "has no routes")

		f.advance(10 * time.Minute)
		f.stop()
		f.start()
		f.advance(10 * time.Minute)
		if got, want := f.writes(), "1 commits, 1 status writes, 2 Events"; got != want {
			t.Errorf("writes after a restart = %s, want %s", got, want)
		}

		f.advance(30 * time.Minute)
		if got, want := f.writes(), "1 commits, 1 status writes, 3 Events"; got != want {
			t.Errorf("writes after 30 more minutes = %s, want %s: the Warning must be repeated before it expires", got, want)
		}
	})
}

func TestInvalidIngressEditMakesRouteDenyAllRequests(t *testing.T) {
	for _, annotation := range []string{"alow: []", "allow: [{anyone: true}]", unknownSchedule} {
		simulate(t, func(t *testing.T, f *fixture) {
			f.create("orders", "orders")
			f.settle()

			f.annotate("orders", annotation)
			f.settle()
			f.wantRoute("orders", "closed")
			f.wantReport("orders", "Invalid", "deny all requests")
			if got := f.route("orders").Health; got != resource.HealthPassive {
				t.Errorf("health check of a closed route = %q, want passive", got)
			}

			f.annotate("orders", onlyLeads)
			f.settle()
			f.wantRoute("orders", "orders for okta/leads")
			f.wantReport("orders", "Published", "")
		})
	}
}

func TestRefusedIngressDoesNotBlockOthers(t *testing.T) {
	simulate(t, func(t *testing.T, f *fixture) {
		for i := range 16 {
			f.create(fmt.Sprint("app", i), fmt.Sprint("app", i))
		}
		f.annotate("app5", unknownSchedule)
		f.advance(4 * time.Minute)

		f.wantReport("app5", "Invalid", "office")
		if len(f.config.Routes) != 15 || f.refusals != 5 {
			t.Errorf("got %d routes after %d refusals, want 15 routes after one bisection with 5 refusals",
				len(f.config.Routes), f.refusals)
		}
	})
}

func TestZoneAtRouteLimitPublishesOldestIngressesFirst(t *testing.T) {
	simulate(t, func(_ *testing.T, f *fixture) {
		f.store(shopZone + "  max_routes: 2")
		for _, name := range []string{"d", "c", "b", "a"} {
			f.create(name, name)
		}
		f.settle()
		f.wantReport("c", "Published", "")
		f.wantReport("b", "Invalid", "max_routes")

		f.remove("d")
		f.settle()
		f.wantReport("b", "Published", "")
		f.wantReport("a", "Invalid", "max_routes")

		f.store(shopZone)
		f.advance(31 * time.Second)
		f.wantReport("a", "Published", "")
	})
}

func TestSecondIngressForSameHostGetsHostConflict(t *testing.T) {
	simulate(t, func(_ *testing.T, f *fixture) {
		f.create("oldest", "elsewhere")
		f.create("holder", "orders")
		f.create("another", "orders")
		f.settle()
		f.wantReport("another", "HostConflict", "the Ingress shop/holder")

		// The holder keeps its host against an older Ingress, even while it is invalid.
		f.setHost("oldest", "orders")
		f.annotate("holder", "alow: []")
		f.settle()
		f.wantRoute("orders", "closed")
		f.wantRoute("elsewhere", "none")

		f.remove("holder")
		f.settle()
		f.wantRoute("orders", "oldest for okta/shop")
		f.wantReport("another", "HostConflict", "the Ingress shop/oldest")
	})
}

func TestIngressesCanSwapHosts(t *testing.T) {
	simulate(t, func(_ *testing.T, f *fixture) {
		f.create("blue", "live")
		f.create("green", "next")
		f.settle()

		f.setHost("blue", "next")
		f.setHost("green", "live")
		f.settle()
		f.wantRoute("live", "green for okta/shop")
		f.wantRoute("next", "blue for okta/shop")
	})
}

func TestMovingHostToAnotherIngressDoesNotDisableItsRoutes(t *testing.T) {
	simulate(t, func(_ *testing.T, f *fixture) {
		f.create("new", "preview")
		f.create("old", "live")
		f.settle()

		f.beforeApply = func(*iapmeshv1.ApplyRequest) error {
			f.wantRoute("preview", "new for okta/shop")
			return nil
		}
		f.remove("old")
		f.setHost("new", "live")
		f.settle()
		f.wantRoute("live", "new for okta/shop")
	})
}

func policyAbout(r *resource.Route) string {
	return fmt.Sprintf(`{kind: Policy, name: open, cedar: '@id("open") permit (principal is User, action, resource == Route::%q);'}`,
		r.Name)
}

func TestRouteThatCannotBeDeletedDeniesAllRequests(t *testing.T) {
	causes := map[string]func(*fixture){
		"deleted Ingress": func(f *fixture) { f.remove("orders") },
		"narrowed zone":   func(f *fixture) { f.store(strings.Replace(shopZone, "*.shop.svc", "*.other.svc", 1)) },
	}
	for name, cause := range causes {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T, f *fixture) {
				f.create("orders", "orders")
				f.settle()
				f.store(policyAbout(f.route("orders")))

				cause(f)
				f.advance(time.Hour)
				f.wantRoute("orders", "closed")
				if f.commits != 2 {
					t.Errorf("commits = %d, want 2", f.commits)
				}

				f.store(provider, "Policy/open")
				f.advance(31 * time.Second)
				f.wantRoute("orders", "none")
			})
		})
	}
}

func TestFailureToDisableRouteIsReported(t *testing.T) {
	simulate(t, func(_ *testing.T, f *fixture) {
		f.create("orders", "orders")
		f.settle()

		f.nodeBehind = true // a lagging node must not hide the problem
		stored := string(f.config.Document(f.route("orders").Ref()).JSON)
		f.store(strings.Replace(stored, "{", `{"sensitivity": 3,`, 1)) // only owners can set this field
		f.annotate("orders", onlyLeads)
		f.settle()
		f.wantRoute("orders", "orders for okta/shop")
		f.wantReport("orders", "Invalid", "previous rules still apply")
	})
}

func TestConcurrentManualEditIsReverted(t *testing.T) {
	simulate(t, func(_ *testing.T, f *fixture) {
		f.create("orders", "orders")
		f.settle()

		stored := string(f.config.Document(f.route("orders").Ref()).JSON)
		f.beforeApply = func(*iapmeshv1.ApplyRequest) error {
			f.store(strings.Replace(stored, "okta/shop", "okta/everyone", 1))
			return nil
		}
		f.annotate("orders", onlyLeads)
		f.advance(1500 * time.Millisecond)
		f.wantRoute("orders", "orders for okta/leads")
	})
}

func TestNoRoutesAreDeletedIfListingIngressesFails(t *testing.T) {
	simulate(t, func(t *testing.T, f *fixture) {
		f.create("orders", "orders")
		f.settle()

		f.clusterErr = errors.New("connection refused")
		f.advance(time.Hour)
		f.wantRoute("orders", "orders for okta/shop")
		if err := f.controller.Ready(); !errors.Is(err, f.clusterErr) {
			t.Errorf("Ready() = %v, want the error from listing the cluster", err)
		}
	})
}

func TestMeshOutageMarksOnlyEditedIngressesNotSynced(t *testing.T) {
	outages := map[string]func(f *fixture, active bool){
		"no leader": func(f *fixture, active bool) {
			f.meshErr = nil
			if active {
				f.meshErr = errors.New("no leader")
			}
		},
		"only in force on 2 of 3 nodes": func(f *fixture, active bool) { f.nodeBehind = active },
	}
	for text, outage := range outages {
		t.Run(text, func(t *testing.T) {
			simulate(t, func(t *testing.T, f *fixture) {
				f.create("orders", "orders")
				f.create("cart", "cart")
				f.settle()

				outage(f, true)
				f.annotate("orders", onlyLeads)
				f.advance(10 * time.Minute)
				f.wantReport("orders", "NotSynced", text)
				f.wantReport("cart", "Published", "")

				outage(f, false)
				f.advance(time.Minute)
				f.wantRoute("orders", "orders for okta/leads")
				f.wantReport("orders", "Published", "")
				if len(f.events) != 4 || f.controller.Ready() != nil {
					t.Errorf("got %d Events and Ready() = %v, want 4 and nil", len(f.events), f.controller.Ready())
				}
			})
		})
	}
}

func TestStartDuringOutageWarnsButKeepsAddresses(t *testing.T) {
	simulate(t, func(t *testing.T, f *fixture) {
		f.create("orders", "orders")
		f.settle()

		f.stop()
		f.annotate("orders", onlyLeads)
		f.meshErr = errors.New("no leader")
		f.start()
		f.advance(10 * time.Minute)
		if len(f.events) != 2 || f.events[1].Reason != "NotSynced" || f.statusWrites != 1 {
			t.Errorf("writes = %s, want one NotSynced Event and no further status write", f.writes())
		}
	})
}

func TestStatusBacklogDoesNotDelayChanges(t *testing.T) {
	simulate(t, func(t *testing.T, f *fixture) {
		f.writeDelay = 401 * time.Millisecond
		for i := range 50 {
			f.create(fmt.Sprint("app", i), fmt.Sprint("app", i))
		}
		f.settle()

		f.annotate("app7", onlyLeads)
		f.settle()
		f.wantRoute("app7", "app7 for okta/leads")

		f.advance(time.Minute)
		if f.statusWrites != 50 {
			t.Errorf("status writes = %d, want 50", f.statusWrites)
		}
	})
}

func TestFailedStatusUpdateFailsTheSync(t *testing.T) {
	simulate(t, func(t *testing.T, f *fixture) {
		forbidden := errors.New("forbidden")
		f.statusErr = map[string]error{"orders": forbidden}
		f.create("orders", "orders")
		f.create("cart", "cart")
		f.settle()

		f.wantRoute("orders", "orders for okta/shop")
		f.wantReport("cart", "Published", "")
		if err := f.controller.Ready(); !errors.Is(err, forbidden) {
			t.Errorf("Ready() = %v, want the error from the status update", err)
		}
	})
}

func TestStatusBacklogIsWrittenInOrder(t *testing.T) {
	simulate(t, func(_ *testing.T, f *fixture) {
		f.writeDelay = 2100 * time.Millisecond // one update uses up the budget of a sync
		for i := range 4 {
			f.create(fmt.Sprint("early", i), fmt.Sprint("early", i))
		}
		f.advance(1500 * time.Millisecond)

		for i := range 20 {
			f.create(fmt.Sprint("late", i), fmt.Sprint("late", i))
		}
		f.advance(12 * time.Second)
		for i := range 4 {
			f.wantReport(fmt.Sprint("early", i), "Published", "")
		}
	})
}
