package main

import (
	"os"
	"regexp"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/admincmd"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// A new command or object type must be added to testdata/nosettings.txtar, unless it belongs in one of these
// lists.
func TestEveryReadCommandIsTestedWithoutSettings(t *testing.T) {
	t.Parallel()
	local := []string{"dev", "setup", "validate", "test policy", "explain policy", "generate key",
		"rotate seal", "recover", "recover admin", "version"}
	needSignIn := []string{"login", "token", "connect", "ssh-config", "kubeconfig", "request", "get requests",
		"get applications", "describe request", "approve request", "refuse request", "admin login", "admin logout"}
	changesWithoutUsers := []string{"leave", "undo", "set secret", "delete secret", "test webhook", "issue admin",
		"renew admin", "revoke admin", "issue key", "approve key", "rotate key", "schedule key", "suspend key",
		"revoke key", "quarantine node", "rebind node", "revoke node", "grant role", "transfer leader",
		"migrate store", "rotate ca", "rotate ssh-ca", "rotate gossip-key", "rotate group",
		"rotate session-keys", "revoke session-key", "accept-loss", "restore snapshot", "confirm"}
	exempt := slices.Concat(local, needSignIn, changesWithoutUsers)

	commands := visibleCommands(newRootCommand(cli.New(nil, nil, nil)))
	for _, objectType := range admincmd.ObjectTypes() {
		commands = append(commands, "get "+objectType.Names[0])
	}

	script := must.Get(os.ReadFile("testdata/nosettings.txtar"))
	for _, command := range commands {
		if regexp.MustCompile(`iapmesh `+command+`\s`).Match(script) == slices.Contains(exempt, command) {
			t.Errorf("the command %q must be either in nosettings.txtar or exempt, but not both", command)
		}
	}
}
