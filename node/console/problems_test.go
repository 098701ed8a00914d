package console

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/health"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

const someNode = "n-abcdefghijklmnop"

func visitOfOneNode() *visit {
	nodes := map[string]*keyring.Node{someNode: {ID: someNode, Name: "px-1"}}
	return &visit{view: &state.View{Config: &resource.Configuration{},
		Keyring: keyring.NewSnapshot(revision.Revision{}, keyring.Contents{Nodes: nodes})}}
}

func TestAPathKeepsTheIDOfItsNode(t *testing.T) {
	t.Parallel()
	got := visitOfOneNode().forPeople(someNode + " has lost audit/" + someNode + "/1.pack")
	if want := "px-1 has lost audit/" + someNode + "/1.pack"; got != want {
		t.Errorf("%q, want %q", got, want)
	}
}

func TestATitleDoesNotHideRoutesBehindTheFirst(t *testing.T) {
	t.Parallel()
	for routes, want := range map[string]string{"a": "The route a cannot", "a b": "Several routes cannot"} {
		got := visitOfOneNode().problemOf(health.RouteWarning(strings.Fields(routes), "no proxy")).Title
		if !strings.HasPrefix(got, want) {
			t.Errorf("%q, want %q", got, want)
		}
	}
}
