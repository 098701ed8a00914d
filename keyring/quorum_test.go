package keyring_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

func TestControlNodeRemovalIsRefusedIfItBreaksQuorum(t *testing.T) {
	t.Parallel()
	const denied, tooEarly, allowed = fault.Denied, fault.Unavailable, fault.Kind(0)
	for name, tc := range map[string]struct {
		voters        string // one letter for each of c0 (the leader), c1, …: a active, s silent, n never heard from, l expired, - no record
		externalStore bool
		newLeader     bool // the leader was elected one second ago
		removing      string
		want          fault.Kind
		wantText      string
	}{
		"one of three": {voters: "aaa", removing: "c1", want: allowed},
		"two of three": {voters: "aaa", removing: "c1 c2", want: denied,
			wantText: "remove 2 of 3 control nodes and leave 1 live, but quorum requires 2; add control " +
				"nodes first"},
		"the only one": {voters: "a", removing: "c0", want: denied},
		"one of two": {voters: "aa", removing: "c1", want: denied,
			wantText: "add control nodes first"},
		"two of five":   {voters: "aaaaa", removing: "c1 c2", want: allowed},
		"three of five": {voters: "aaaaa", removing: "c1 c2 c3", want: denied},
		"a live one of three, one expired": {voters: "aal", removing: "c1", want: denied,
			wantText: "ctl-2 (c2) expired at 2026-11-23"},
		"the expired one of three": {voters: "aal", removing: "c2", want: allowed},
		"a live one of three, one silent": {voters: "aas", removing: "c1", want: denied,
			wantText: "ctl-2 (c2) has been silent since 2026-11-23T11:59:00Z: restart it, or remove it if it is gone " +
				"(iapmesh delete node)"},
		"the silent one of three": {voters: "aas", removing: "c2", want: allowed},
		"a live one, one never heard": {voters: "aan", removing: "c1", want: denied,
			wantText: "ctl-2 (c2) has not been heard from since 2026-11-23T11:00:00Z"},
		"the one never heard":            {voters: "aan", removing: "c2", want: allowed},
		"a live one of five, one silent": {voters: "aaaas", removing: "c1", want: allowed},
		"a live one of five, two silent": {voters: "aaass", removing: "c1", want: denied,
			wantText: "ctl-3 (c3) has been silent since 2026-11-23T11:59:00Z, ctl-4 (c4) has been silent"},
		"both silent ones of five":          {voters: "aaass", removing: "c3 c4", want: allowed},
		"a live and a silent one of five":   {voters: "aaaas", removing: "c3 c4", want: allowed},
		"a live one and both silent":        {voters: "aaass", removing: "c2 c3 c4", want: denied},
		"the silent one of four":            {voters: "aaas", removing: "c3", want: allowed},
		"a live one of four, one silent":    {voters: "aaas", removing: "c2", want: denied},
		"a voter without a record":          {voters: "aa-", removing: "c1", want: denied},
		"a proxy":                           {voters: "aaa", removing: "p0", want: allowed},
		"a proxy, though quorum hangs":      {voters: "all", removing: "p0", want: allowed},
		"nobody":                            {voters: "a", want: allowed},
		"one of two beside an external one": {voters: "aa", externalStore: true, removing: "c1", want: allowed},
		"the leader leaves an external one": {voters: "aa", externalStore: true, removing: "c0", want: allowed},
		"and leaves a silent one":           {voters: "as", externalStore: true, removing: "c0", want: denied},
		"the last beside an external one":   {voters: "al", externalStore: true, removing: "c0", want: denied},

		"too early to tell": {voters: "aan", newLeader: true, removing: "c1", want: tooEarly,
			wantText: "ctl-2 (c2) has not been heard from since 2026-11-23T11:59:59Z; try again"},
		"an earlier term's word is old": {voters: "aas", newLeader: true, removing: "c1", want: tooEarly,
			wantText: "try again"},
		"early, whom it has heard suffices":     {voters: "aaan", newLeader: true, removing: "c3", want: allowed},
		"early, and too many in any case":       {voters: "aan", newLeader: true, removing: "c1 c2", want: denied},
		"early, and an expired one will not do": {voters: "aal", newLeader: true, removing: "c1", want: denied},
		"early, it waits for the one it takes":  {voters: "ana", newLeader: true, removing: "c1", want: allowed},
	} {
		f := keyring.QuorumFacts{
			Nodes: map[string]*keyring.Node{"p0": {ID: "p0", State: keyring.NodeActive,
				Roles: []keyring.Role{keyring.RoleProxy}}},
			Leader: "c0", Heard: map[string]time.Time{}, Now: now, ListeningSince: now.Add(-time.Hour),
		}
		if tc.newLeader {
			f.ListeningSince = now.Add(-time.Second)
		}

		for i, s := range tc.voters {
			id := fmt.Sprint("c", i)
			f.Voters = append(f.Voters, id)
			n := &keyring.Node{ID: id, Name: fmt.Sprint("ctl-", i), State: keyring.NodeActive, StateSince: now,
				Roles: []keyring.Role{keyring.RoleControl}}
			switch s {
			case 'a':
				if id != f.Leader { // the leader sends no reports to itself
					f.Heard[id] = now.Add(-keyring.LiveWithin)
				}
			case 's':
				f.Heard[id] = now.Add(-time.Minute)
			case 'l':
				n.State = keyring.NodeExpired
			case '-':
				continue
			}
			f.Nodes[id] = n
		}
		if tc.externalStore {
			f.Voters = nil
		}

		err := keyring.QuorumAfter(f, strings.Fields(tc.removing))
		if tc.want == allowed {
			if err != nil {
				t.Errorf("%s: QuorumAfter returned error %v, want nil", name, err)
			}
			continue
		}
		if !fault.Is(err, tc.want) || !strings.Contains(err.Error(), tc.wantText) {
			t.Errorf("%s: QuorumAfter returned error %v, want kind %v containing %q", name, err, tc.want, tc.wantText)
		}
	}
}
