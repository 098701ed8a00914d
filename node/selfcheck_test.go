package node_test

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// replaceFile changes a file, or removes it if content is empty. It returns a function that undoes this.
func replaceFile(t *testing.T, path, content string) (undo func()) {
	t.Helper()
	was := must.Get(os.ReadFile(path))
	must.Do(t, os.Remove(path))
	if content != "" {
		must.Do(t, os.WriteFile(path, []byte(content), 0o600))
	}
	return func() { must.Do(t, os.WriteFile(path, was, 0o600)) }
}

func TestSelfCheckWarnsAboutProblemsThatBlockRestart(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	home := nodetest.Start(t, "eu-west").In("eu-west")
	home.Stop()
	running := home.Config()
	files := running.TLS.Certificates[0]

	var reload func() (node.Config, error)
	unchanged := func() (node.Config, error) { return running, nil }
	file := func(path, content string) func() func() {
		return func() func() { return replaceFile(t, path, content) }
	}
	config := func(load func() (node.Config, error)) func() func() {
		return func() func() {
			reload = load
			return func() { reload = unchanged }
		}
	}
	edit := func(change func(*node.Config)) func() func() {
		c := running
		change(&c)
		return config(func() (node.Config, error) { return c, nil })
	}
	inData := func(name string) string { return filepath.Join(running.DataDir, name) }

	const secret = "hunter2"
	reload = unchanged
	check := node.NewSelfCheck(running, func() (node.Config, error) { return reload() })
	for _, tc := range []struct {
		name      string
		breakNode func() (undo func())
		want      string
	}{
		{"half a renewal", file(files.CertFile, certtest.New("new", 0, 90*certtest.Day).PEM), files.CertFile},
		{"a missing key", file(files.KeyFile, ""), files.KeyFile},
		{"a missing seal key", file(inData("seal.key"), ""), "seal.key"},
		{"a missing seal", file(inData("seal.json"), ""), "seal.json"},
		{"damaged keys", file(inData("keys.sealed"), "damaged"), "keys.sealed"},
		{"a missing identity", file(inData("node.json"), ""), "node.json is missing"},
		{"a new name", edit(func(c *node.Config) { c.Name = "other" }), "belongs to a node with name"},
		{"an invalid field", edit(func(c *node.Config) { c.Log.Level = secret }), "an error in log.level"},
		{"what only check refuses", edit(func(c *node.Config) {
			c.Tracing.OTLP, c.Tracing.TLS.CAFile = "https://otel.test", inData("missing")
		}), "tracing.tls"},
		{"a key in place of its file", edit(func(c *node.Config) {
			c.TLS.Certificates = []node.CertificateFiles{{CertFile: files.CertFile, KeyFile: "MIIE/" + secret}}
		}), "tls.certificates[0] names a file that cannot be opened"},
		{"a token in place of its file", edit(func(c *node.Config) {
			c.Tracing.OTLP, c.Tracing.Token.File = "https://otel.test", "/"+secret
		}), "tracing.token names a file that cannot be opened"},
		{"a command line in place of a program", config(func() (node.Config, error) {
			c, err := node.ReadConfig("node.yaml", strings.NewReader(
				"rotate: [{key: edge, secret_store: {command: [/opt/store --token "+secret+"]}}]"))
			changed := running
			changed.Rotate = c.Rotate
			return changed, err
		}), "secret_store.command names a program that cannot be run"},
		{"a file that does not parse", config(func() (node.Config, error) {
			return node.ReadConfig("node.yaml", strings.NewReader("name: a\n"+secret+": b\n"))
		}), "an error at node.yaml:2"},
	} {
		undo := tc.breakNode()
		check.Round(t.Context())
		if got := check.Warnings(); len(got) > 0 {
			t.Errorf("%s: warnings after one round = %v, want none until the second round", tc.name, got)
		}

		check.Round(t.Context())
		got := check.Warnings()
		if len(got) != 1 || !strings.Contains(got[0].Text, tc.want) || strings.Contains(got[0].Text, secret) {
			t.Errorf("%s: warnings = %v, want one that contains %q and not the secret", tc.name, got, tc.want)
		}

		undo()
		check.Round(t.Context())
		if got := check.Warnings(); len(got) > 0 {
			t.Errorf("%s: warnings after the repair = %v, want none", tc.name, got)
		}
	}
}

func TestHangingSelfCheckDoesNotBlockWarningsOrShutdown(t *testing.T) {
	t.Parallel()
	hanging := make(chan struct{})
	check := node.NewSelfCheck(node.Config{}, func() (node.Config, error) {
		close(hanging)
		<-t.Context().Done()
		return node.Config{}, os.ErrDeadlineExceeded
	})
	ctx, stop := context.WithCancel(t.Context())
	ended := make(chan error)
	go func() { ended <- check.Run(ctx) }()

	<-hanging
	if got := check.Warnings(); len(got) > 0 {
		t.Errorf("warnings while the self-check hangs = %v, want none", got)
	}
	stop()
	must.Do(t, <-ended)
}
