package main

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestSuggestedSetSecretCommandIsValid(t *testing.T) {
	t.Parallel()
	for _, where := range [][2]string{{}, {"eu-west"}, {"plant", "plant-*,tag:env=prod"}} {
		advice := phrase.SetSecret("token" + keyring.RegionFlags(where[0], where[1]))
		words := strings.Fields(strings.ReplaceAll(advice, "'", ""))

		cmd, rest, err := newRootCommand(cli.New(nil, nil, nil)).Find(words[1:])
		if err != nil || cmd.CommandPath() != "iapmesh set secret" {
			t.Fatalf("the advice %s does not resolve to \"iapmesh set secret\"; error: %v", advice, err)
		}
		if err := cmd.ParseFlags(rest); err != nil {
			t.Fatalf("the advice %s has invalid flags: %v", advice, err)
		}
		if err := cmd.ValidateArgs(cmd.Flags().Args()); err != nil {
			t.Errorf("the advice %s has invalid arguments: %v", advice, err)
		}

		for flag, want := range map[string]string{"file": "FILE", "region": where[0], "routes": where[1]} {
			if got := cmd.Flag(flag).Value.String(); got != want {
				t.Errorf("%s: --%s is %q, want %q", advice, flag, got, want)
			}
		}
	}
}

func TestDoctorAdvisesReplacingSecretThatProxyUses(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	s := &meshFixture{newCommandLine(t, mesh), mesh.In("eu-west")}
	refusedToken(s).breaks()

	advises := func(command string) {
		mesh.Eventually("that doctor advises "+command, func() bool {
			out, _ := s.run("doctor", "-o", "json")
			return strings.Contains(out, command)
		})
	}

	advises("iapmesh set secret token --file FILE")
	s.setSecret("token", "Bearer of-the-region", "--region", "eu-west")
	advises("iapmesh set secret token --region eu-west --file FILE")
}

func TestAdviceToSetSecretAlwaysIncludesFileFlag(t *testing.T) {
	t.Parallel()
	const root = "../.."
	code := regexp.MustCompile(`(?m)^\s*[^/\s].*iapmesh set secret.*$`) // matches only lines that are not comments

	err := filepath.WalkDir(root, func(path string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir() && path != root && strings.HasPrefix(d.Name(), "."):
			return filepath.SkipDir
		case !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go"):
			return nil
		}

		source, err := os.ReadFile(path)
		if !strings.Contains(string(source), "iapmesh set secret") {
			return err
		}
		for _, line := range code.FindAllString(string(source), -1) {
			if !strings.Contains(line, " --file ") && !strings.Contains(line, `use "iapmesh set secret".`) {
				t.Errorf("%s advises \"set secret\" without --file; use phrase.SetSecret in: %s", path, line)
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
}
