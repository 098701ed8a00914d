package profile_test

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/profile"
)

func TestAddressesAreLearnedOnlyFromCurrentControlNodes(t *testing.T) {
	t.Parallel()
	m, named := newMesh(t), []string{"127.0.0.1:1", "127.0.0.1:2"}

	for name, tc := range map[string]struct {
		control  bool
		revision string
		named    []string
		want     []string
	}{
		"a control node":  {true, "3.21", named, named},
		"a proxy":         {false, "3.21", named, nil},
		"an older answer": {true, "3.19", named, nil},
		"no address":      {true, "3.21", []string{"127.0.0.1:1", "nonsense"}, nil},
		"too many":        {true, "3.21", slices.Repeat(named, 40), nil},
	} {
		n := m.serveAs(tc.control, leads)
		n.revoked, n.named = tc.revision, tc.named
		p := m.profile(time.Now(), n.address)
		p.Revoked = &profile.Revoked{Revision: "3.20"}
		c := dial(t, p)
		var learned []string
		c.ControlNodes = func(addresses []string) { learned = addresses }

		_, err := status(t.Context(), c)
		if !tc.control {
			err = c.CallAnyNode(t.Context(), n.address, getStatus)
		}

		if err != nil || !slices.Equal(learned, tc.want) {
			t.Errorf("%s: learned addresses = %v, want %v (error: %v)", name, learned, tc.want, err)
		}
	}
}

func TestLearnedAddressesIncludeNodeThatResponded(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	n := m.serve(leads)
	n.revoked, n.named = "1.1", []string{"127.0.0.1:1"}
	p := m.profile(time.Now(), n.address)
	p.Learned = p.ControlNodes

	c := dial(t, p)
	var learned []string
	c.ControlNodes = func(addresses []string) { learned = addresses }

	if _, err := status(t.Context(), c); err != nil || len(learned) != 2 || !slices.Contains(learned, n.address) {
		t.Errorf("learned addresses = %v (error: %v), want the announced address and the address that responded",
			learned, err)
	}
}

func TestKeepControlNodesReplacesOnlyLearnedAddresses(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "admin.json")
	own := newMesh(t).profile(time.Now(), "balancer:1", "a:1")
	if _, err := own.Save(path); err != nil {
		t.Fatal(err)
	}

	keep := func(what string, named []string, want ...string) {
		t.Helper()
		if err := own.KeepControlNodes(path, named); err != nil {
			t.Fatalf("%s: KeepControlNodes: %v", what, err)
		}
		if p, err := profile.Load(path); err != nil || !slices.Equal(p.ControlNodes, want) {
			t.Fatalf("%s: saved control nodes = %+v (error: %v), want %v", what, p.ControlNodes, err, want)
		}
	}

	keep("nodes have joined", []string{"a:1", "b:1", "c:1"}, "balancer:1", "a:1", "b:1", "c:1")
	keep("nodes were replaced", []string{"c:1", "d:1"}, "balancer:1", "c:1", "d:1")

	if err := os.Chmod(path, 0o400); err != nil {
		t.Fatal(err)
	}
	if err := own.KeepRevoked(path, &profile.Revoked{Revision: "2.1"}); err != nil {
		t.Error(err)
	}
	keep("the file is read-only", []string{"e:1"}, "balancer:1", "c:1", "d:1")
}
