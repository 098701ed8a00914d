package main

import (
	"context"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestCascadingKeyRevocationShowsProgressAfterCallTimeout(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	line, key := newCommandLine(t, mesh), mesh.IssueKey("fleet", nil)

	// The leader stalls after the first commit, until the call has timed out and the CLI has shown progress.
	stalled, resume := context.WithCancel(t.Context())
	defer resume()
	defer mesh.OnCommit(func(_ context.Context, _ *nodetest.Region, c store.Txn) {
		if slices.ContainsFunc(c.Puts, func(e store.Entry) bool { return e.Key == state.KeyPath(key.ID) }) {
			<-stalled.Done()
		}
	})()

	var out strings.Builder
	errs := &progressWatcher{seen: resume}
	status := run(t.Context(), []string{"revoke", "key", "fleet", "--cascade", "kill", "--profile", line.profile,
		"--timeout", "15s"}, strings.NewReader(""), &out, errs)
	if status != 0 || stalled.Err() == nil || strings.Contains(errs.text.String(), "--cascade keep") {
		t.Errorf("exit status = %d, want 0 with a progress report and no advice to use --cascade keep; output:\n%s%s",
			status, &out, &errs.text)
	}
}

// progressWatcher collects stderr, and calls seen when the CLI reports the progress of a cascade.
type progressWatcher struct {
	text strings.Builder
	seen func()
}

func (w *progressWatcher) Write(p []byte) (int, error) {
	if strings.Contains(string(p), "is revoked, and the cascade has stopped") {
		w.seen()
	}
	return w.text.Write(p)
}
