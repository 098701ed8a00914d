package main

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestDescribeNodeNamesTheEntrance(t *testing.T) {
	t.Parallel()
	s := &iapmeshv1.NodeStatus{Node: &iapmeshv1.Node{Name: "plant-1"},
		Report: &iapmeshv1.NodeReport{DialOut: &iapmeshv1.DialOutReport{Entrance: "sites.example.com:443"}}}
	got := printed(t, func(t *table) { nodeTable(t, &iapmeshv1.GetNodeResponse{Node: s}) })
	if !regexp.MustCompile(`(?i)entrance:? +sites.example.com:443`).MatchString(got) {
		t.Error(got)
	}
}

func TestLeaveTakesTheEntranceOnlyFromTheFileOfItsNode(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "node.yaml")
	yaml := "name: plant-1\nregion: plant\ndata_dir: /srv/plant\ndial_out: true\nentrance: sites.example.com\n"
	if err := os.WriteFile(file, []byte(yaml), 0o600); err != nil {
		t.Fatal(err)
	}
	c := &cli{stderr: io.Discard}
	for _, row := range []struct{ dataDir, file, want string }{
		{"/srv/plant/", file, "sites.example.com"}, {"/srv/other", file, ""}, {"/srv/plant", file + ".none", ""},
	} {
		if got := entranceOf(c, row.dataDir, row.file); got != row.want {
			t.Errorf("%+v: %q", row, got)
		}
	}
}

func TestTheHintAfterAFailedDryRunFitsTheWayIn(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ entrance, cause, want string }{
		{"", "connection refused", "setup --open HOST"},
		{"", "remote error: tls: no application protocol", "add --entrance"},
		{"sites.example.com", "connection refused", "HTTPS_PROXY"},
	} {
		err := explainDryRun(fault.New(fault.Unavailable, "join: %s", c.cause), c.entrance)
		if got, _ := errors.AsType[hintedError](err); !strings.Contains(got.hint, c.want) {
			t.Errorf("%+v: %q", c, got.hint)
		}
	}
}
