package integration_test

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func TestProxyAcknowledgesOnlyRevisionsSavedToDisk(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	proxy := mesh.AddNode("px", "proxy")
	ana := mesh.In("eu-west").SignIn("ana@example.com")
	warns := func() bool {
		return slices.ContainsFunc(mesh.Status().Warnings, func(w *iapmeshv1.Warning) bool {
			return w.Kind == iapmeshv1.WarningKind_WARNING_KIND_DISK && strings.Contains(w.Text, "cannot be saved")
		})
	}

	// Force the proxy to write a new state file, and make that fail by putting a directory at the file's
	// temporary path.
	proxy.Stop()
	file := filepath.Join(proxy.DataDir(), "replica", "state")
	if err := os.Remove(file); err != nil {
		t.Fatal(err)
	}
	if err := os.Mkdir(file+".new", 0o700); err != nil {
		t.Fatal(err)
	}
	rollout := mesh.RevokeWithoutWaiting(ana)
	proxy.Start()

	proxy.EventuallyRefuses(ana)
	mesh.Eventually("status says that the proxy cannot save changes", warns)
	if got := state.RevisionOf(mesh.Node(proxy.Node().Name).Report.GetRevision()); !got.Before(state.RevisionOf(rollout.Revision)) {
		t.Errorf("the proxy acknowledges the revision %s, which it could not save; want an earlier revision", got)
	}

	if err := os.Remove(file + ".new"); err != nil {
		t.Fatal(err)
	}
	mesh.AwaitRollout(rollout)
	mesh.Eventually("the warning about unsaved changes is gone", func() bool { return !warns() })
}
