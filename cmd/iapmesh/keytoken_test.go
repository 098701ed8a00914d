package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/iapmesh/iapmesh/testkit/platformtest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// TestTokenBoundKeyCommandsPassCLIScripts runs the scripts in testdata/token with two extra commands. "token FILE
// KEY-NAME SUBJECT" writes a platform token. "hides FILE" fails if the last standard error contains any
// part of the token in FILE.
func TestTokenBoundKeyCommandsPassCLIScripts(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	platform, params := platformtest.Start(t), scriptParams(t)
	setup := params.Setup
	params.Dir, params.Setup = "testdata/token", func(env *testscript.Env) error {
		env.Setenv("ISSUER", platform.URL)
		for name, text := range map[string]string{"jwks.json": platform.Keys(), "ca.pem": platform.CA} {
			if err := os.WriteFile(filepath.Join(env.WorkDir, name), []byte(text), 0o600); err != nil {
				return err
			}
		}
		return setup(env)
	}

	params.Cmds["token"] = func(ts *testscript.TestScript, _ bool, args []string) {
		token := platform.Pod("iapmesh:join:"+args[1]+"@mesh.test", time.Now(), platformtest.Claims{"sub": args[2]})
		ts.Check(os.WriteFile(ts.MkAbs(args[0]), []byte(token+"\n"), 0o644))
	}

	params.Cmds["hides"] = func(ts *testscript.TestScript, _ bool, args []string) {
		for part := range strings.SplitSeq(strings.TrimSpace(ts.ReadFile(args[0])), ".") {
			if strings.Contains(ts.ReadFile("stderr"), part) {
				ts.Fatalf("standard error contains part of the token in %s, want it hidden", args[0])
			}
		}
	}

	testscript.Run(t, params)
}
