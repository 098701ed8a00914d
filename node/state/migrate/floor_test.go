package migrate_test

import (
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// floorSample is the sample of the release that feature.Floor names.
const floorSample = 8

func TestNodeRefusesMeshBelowFloorAndWritesNothing(t *testing.T) {
	t.Parallel()
	eachFormat(t, []string{"c2", "p1"}, func(t *testing.T, s *sample) {
		if s.format >= floorSample {
			return // TestNodesStartFromSampleDataDirectories starts these samples without the flag
		}

		m := newMesh(s)
		m.allStopped = false
		for name, other := range map[string]string{"c2": "p1", "p1": "c2"} {
			before := fileSums(t, s.path(name))
			got := fmt.Sprint(m.node(name).Run(t.Context()))

			for _, want := range []string{"c1, ", other, "iapmesh delete node", "Upgrade every node to 0.8", "--all-nodes-stopped"} {
				if !strings.Contains(got, want) {
					t.Errorf("the error of %s = %q, want it to contain %q", name, got, want)
				}
			}
			if strings.Contains(got, name) {
				t.Errorf("the error of %s = %q, want the node itself not to count as old", name, got)
			}
			if diff := cmp.Diff(before, fileSums(t, s.path(name))); diff != "" {
				t.Errorf("the files of %s changed (-before +after):\n%s", name, diff)
			}
		}
	})
}

// The proxy's own state lists only old nodes, as it does after a long absence.
func TestOnlyControlNodesOfStoppedMeshNeedTheFlag(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	for _, format := range []int{1, floorSample - 1} {
		t.Run(fmt.Sprint("format", format), func(t *testing.T) {
			t.Parallel()
			m := newMesh(unpack(t, format, "c1", "c2", "c3", "p1"))
			m.start("c1", "c2")
			m.ask("renew the administrator", m.renewAdmin, "c1", "c2")
			waittest.NoError(m.t, "both control nodes exclude older releases", func() error {
				if slices.ContainsFunc([]string{"c1", "c2"}, func(name string) bool {
					return feature.BelowFloor(m.identity(name).FeaturesInUse())
				}) {
					return errors.New("a node.json lacks the features of the floor")
				}
				return nil
			})

			m.allStopped = false
			m.start("c3", "p1")
			m.checkSessions("p1")
			waittest.NoError(m.t, "the proxy has the current state", func() error {
				if missing := feature.Missing(feature.Baseline(), m.identity("p1").FeaturesInUse()); len(missing) > 0 {
					return fmt.Errorf("its node.json lacks %q", missing)
				}
				return m.answers("p1", "ana", "/.iapmesh/user", http.StatusOK)
			})
		})
	}
}

func TestSignInsThatAnOldLeaderMayHaveEndedNeedALeaderToRenew(t *testing.T) {
	t.Parallel()
	for format, want := range map[int]bool{4: true, 5: false} {
		s := unpack(t, format, "c2")
		m := newMemoryStore(s.stored("c2"))
		_, err := m.lead(t, s.member("c2"), 10)
		check(t, err)

		v := must.Get(state.Build(m.Current().List(""), m.Revision()))
		if got := v.SignInCutoffs(state.AllCutoffs).GetIncompleteUntil() != nil; got != want {
			t.Errorf("format %d: the list of ended sign-ins is incomplete = %t, want %t", format, got, want)
		}
	}
}
