package control_test

import (
	"context"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// A leader writes nothing while most control nodes disagree with its clock. A timestamp that a wrong clock
// wrote before they reported must not determine all later timestamps.
func TestLeaderWithWrongClockRefusesWrites(t *testing.T) {
	t.Parallel()

	// Lead without the background tasks: the comparison must not depend on whether they have run since a join.
	w := newFixture(t)
	w.run(func(ctx context.Context) error {
		return w.engine.RunAsLeader(ctx, func(ctx context.Context, term store.Term) error {
			w.Lead(term, func() {})
			<-ctx.Done()
			return nil
		})
	})
	w.awaitLeadership(w.Controller)

	others := []*joiner{
		w.joined(w.boot, "second", "us-east", iapmeshv1.Role_ROLE_CONTROL),
		w.joined(w.boot, "third", "ap-south", iapmeshv1.Role_ROLE_CONTROL),
	}
	write := func(name string) (time.Time, error) {
		key, _, err := w.Provision.IssueKey(t.Context(), "admin/ana", &iapmeshv1.IssueKeyRequest{
			PublicKey: public(newKey(t)), Name: name, Grants: []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY},
		})
		if err != nil {
			return time.Time{}, err
		}
		return key.CreatedAt, nil
	}

	w.clock.advance(3 * time.Hour)
	_, err := write("by-a-wrong-clock")
	must.Do(t, err)
	w.clock.advance(-3 * time.Hour)
	right := w.clock.now()
	if at, err := write("nobody-compares"); err != nil || at.Sub(right) < 3*time.Hour {
		t.Errorf("without reports from other nodes, the write got time %s and error %v; want a time no earlier than the last record's",
			at, err)
	}

	for _, j := range others {
		w.Reports.Set(j.id(), &iapmeshv1.NodeReport{Clock: timestamppb.New(right)})
	}
	if at, err := write("the-others-agree"); err != nil || at.Sub(right).Abs() > time.Minute {
		t.Errorf("when the other nodes agree with the clock, the write got time %s and error %v; want %s", at, err, right)
	}

	w.clock.advance(-3 * time.Hour)
	_, err = write("the-others-disagree")
	if !fault.Is(err, fault.Unavailable) || !strings.Contains(err.Error(), "3h0m0s behind") {
		t.Errorf("write with a clock that is 3 hours behind: got error %v, want Unavailable", err)
	}
}
