package main

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/warn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// These tests check the rule for warnings: if the users of a route cannot be served, a warning names the
// route and the cause. Once they can be served again, the warning clears without any traffic.

// outage is a row in the table of outages: one way in which a route can fail for its users.
type outage struct {
	name string
	// The warnings that status and doctor must show. Each is the kind as the docs spell it, a space, and a
	// part of the text.
	causes []string
	route  string // the route that one of the warnings must name
	// The route still works through another proxy, so no warning about a region or a listener may list it.
	failsOver bool
	once      string // a text that doctor must print exactly once; may be empty
	// The number of failed user requests that the mesh needs to detect the outage. If 0, the warning must
	// appear before any user has tried.
	failures    int
	byDoctor    bool     // a run of doctor must trigger the warning, before any user has tried
	moreRegions []string // additional regions, each with a control node and proxy
	setUp       func(s *meshFixture) injectedFault
}

// injectedFault is a fault that can be injected into a working mesh, and repaired again.
type injectedFault struct {
	served          func() bool // makes one attempt as a user, and reports whether it succeeded
	breaks, repairs func()
}

// outages returns the table of all outages.
func outages() []outage {
	return slices.Concat(
		loginOutages(),
		nodeOutages(),
		routeOutages(),
		signInOutages(),
		diskOutages(),
		groupOutages(),
		ruleOutages(),
		deviceOutages(),
	)
}

// meshFixture is a mesh with the routes echo and billing, and its administrator's CLI. Its first node is in
// eu-west.
type meshFixture struct {
	*commandLine
	home *nodetest.Region
}

// canSignInAt returns a check that a user can sign in with a new browser and open the route echo.
func canSignInAt(at *nodetest.Region) func() bool {
	return func() bool { return at.Admits("ana@example.com", nodetest.EchoHost, "/whoami") }
}

func TestEveryOutageRaisesWarningUntilRepaired(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	for _, row := range outages() {
		t.Run(row.name, func(t *testing.T) {
			t.Parallel()
			mesh := nodetest.StartWithDevices(t, append([]string{"eu-west"}, row.moreRegions...)...)
			s := &meshFixture{newCommandLine(t, mesh), mesh.In("eu-west")}
			fault := row.setUp(s)
			fails := func() bool { return !fault.served() }
			mesh.Eventually("that a user is served at first", fault.served)
			s.awaitStatus("no warning at first", 0, hasNoWarnings)

			fault.breaks()
			for range row.failures {
				mesh.Eventually("that a user fails", fails)
			}
			if row.byDoctor {
				s.doctorSays(1, "finding identity providers")
			}
			s.awaitStatus(fmt.Sprintf("warnings of %q that name %s", row.causes, row.route), 30*time.Second,
				row.isNamedBy)
			mesh.Eventually("that a user fails", fails)

			var findings []string
			for _, cause := range row.causes {
				_, text, _ := strings.Cut(cause, " ")
				findings = append(findings, text)
			}
			said := s.doctorSays(1, findings...)
			if row.once != "" && strings.Count(said, row.once) != 1 {
				t.Errorf("want doctor to print %q exactly once, got:\n%s", row.once, said)
			}

			fault.repairs()
			s.awaitStatus("no warning after the repair", 20*time.Second, hasNoWarnings)
			s.doctorSays(0)
			mesh.Eventually("that a user is served again", fault.served)
		})
	}
}

func hasNoWarnings(warnings []*iapmeshv1.Warning) bool { return len(warnings) == 0 }

func (o outage) isNamedBy(warnings []*iapmeshv1.Warning) bool {
	for _, cause := range o.causes {
		kind, text, _ := strings.Cut(cause, " ")
		if !slices.ContainsFunc(warnings, func(w *iapmeshv1.Warning) bool {
			return warn.DefaultCode(w.Kind) == kind && strings.Contains(w.Text, text)
		}) {
			return false
		}
	}

	lists := func(w *iapmeshv1.Warning) bool { return diag.Concerns(w, diag.Route, o.route) }
	if o.failsOver {
		return !slices.ContainsFunc(warnings, func(w *iapmeshv1.Warning) bool {
			return lists(w) && (w.Code == "region_down" || w.Code == "user_port")
		})
	}
	return slices.ContainsFunc(warnings, lists) && slices.ContainsFunc(warnings, func(w *iapmeshv1.Warning) bool {
		_, after, _ := strings.Cut(strings.Replace(w.Text, "Route/", "route ", 1), "route")
		words := strings.FieldsFunc(after, func(c rune) bool { return strings.ContainsRune(" ,:;()", c) })
		return slices.Contains(words, o.route) || slices.Contains(words, o.route+".")
	})
}

// awaitStatus runs status until its warnings satisfy wanted. While it waits, it advances the nodes' clocks
// by at most hurry. All advances together must stay below one minute, the clock skew that is tolerated for
// the identity provider.
func (s *meshFixture) awaitStatus(what string, hurry time.Duration, wanted func([]*iapmeshv1.Warning) bool) {
	s.t.Helper()
	const step = 2 * time.Second
	var status iapmeshv1.Status
	arrived := false
	defer func() {
		if !arrived {
			s.t.Logf("last warnings in the status: %v", status.Warnings)
		}
	}()

	stepped := time.Now()
	s.mesh.Eventually(what, func() bool {
		out, exit := s.run("status", "-o", "json")
		if exit != 0 {
			return false
		}
		if err := protojson.Unmarshal([]byte(out), &status); err != nil {
			s.t.Fatalf("the output of status is not valid JSON: %v: %s", err, out)
		}

		for _, w := range status.Warnings {
			if w.Code == "" {
				s.t.Fatalf("warning %v has no code, want one", w)
			}
		}

		arrived = wanted(status.Warnings)
		if !arrived && hurry > 0 && time.Since(stepped) > step/10 {
			s.mesh.Drift(step)
			hurry, stepped = hurry-step, time.Now()
		}
		return arrived
	})
}
