// Package compat holds tables of the names that have changed since release 0.1: commands, flags,
// configuration fields, RPCs and metrics.
//
// Each row sets either New or Instead. If New is set, the old name still works as before, and Note describes
// any difference. If Instead is set, the old name fails with an error that contains this advice. Using an old
// name together with its successor is an error. Old names never appear in help, completions or stored
// resources.
//
// [Spellings] lists the noun-first commands of later releases.
//
// This package does not handle data stored by 0.1. docs/upgrading-older.md links to the tables.
package compat

import (
	"slices"
	"strings"
)

// Command describes a renamed or removed command of release 0.1. Names omit the leading "iapmesh".
type Command struct {
	Old     string
	New     string // the replacement command and flags
	Default string // FLAG=VALUE, applied if the user omits that flag of New
	Instead string
}

// Old commands that need more than renaming. They get special handling in cmd/iapmesh.
const (
	ControlRemove   = "control remove"   // accepts only a control node
	RevocationsLift = "revocations lift" // takes the kind before the value
	SealShow        = "seal show"        // fails if there is no data directory
	SnapshotInspect = "snapshot inspect" // its argument becomes --snapshot
)

const receipts = `use "iapmesh status --change REVISION"; ` +
	`"iapmesh query audit --kind revocation" lists revocations`

// Commands returns the renamed and removed commands. A command group is listed after its subcommands.
func Commands() []Command {
	return []Command{
		{Old: "admin list", New: "get admins"},
		{Old: "admin whoami", Instead: `use "iapmesh whoami"`},
		{Old: "audience list", New: "get recipient-groups"},
		{Old: "audience rotate", New: "rotate group"},
		{Old: "audience", Instead: `use "iapmesh get recipient-groups" or "iapmesh rotate group"`},
		{Old: "audit tail", New: "query audit", Default: "limit=20"},
		{Old: "ca list", New: "get authorities"},
		{Old: "ca rotate", New: "rotate ca"},
		{Old: "ca", Instead: `use "iapmesh get authorities" or "iapmesh rotate ca"`},
		{Old: "control list", Instead: `use "iapmesh status" or "iapmesh get nodes", which also show other nodes`},
		{Old: ControlRemove, New: "delete node"},
		{Old: "dev hosts", Instead: `"iapmesh dev --help" shows the line for /etc/hosts`},
		{Old: "dev trust", Instead: `"iapmesh dev" prints the commands that install its CA`},
		{Old: "gossip rotate", New: "rotate gossip-key"},
		{Old: "gossip status", New: "get gossip-key"},
		{Old: "gossip", Instead: `use "iapmesh get gossip-key" or "iapmesh rotate gossip-key"`},
		{Old: "key inspect", New: "check"},
		{Old: "key list", New: "get keys"},
		{Old: "key pin", Instead: `"iapmesh describe ca" shows the pin; "iapmesh generate key" also takes --root`},
		{Old: "key resume", New: "suspend key --undo"},
		{Old: "key show", New: "describe key"},
		{Old: "members", New: "get members"},
		{Old: "node", New: "run"},
		{Old: "nodes list", New: "get nodes"},
		{Old: "nodes quarantine", New: "quarantine node"},
		{Old: "nodes rebind", New: "rebind node"},
		{Old: "nodes release", New: "quarantine node --undo", Default: "reason=released"},
		{Old: "nodes remove", New: "delete node"},
		{Old: "nodes show", New: "describe node"},
		{Old: "nodes", Instead: `use "iapmesh get nodes" or "iapmesh describe node"`},
		{Old: "receipt list", Instead: receipts},
		{Old: "receipt show", Instead: receipts},
		{Old: "receipt", Instead: receipts},
		{Old: RevocationsLift, New: "delete revocation"},
		{Old: "revocations list", New: "get revocations"},
		{Old: "revocations", Instead: `use "iapmesh get revocations" or "iapmesh delete revocation"`},
		{Old: "revoke signing-key", New: "revoke session-key"},
		{Old: SealShow, New: "check"},
		{Old: "signing-key list", New: "get session-keys"},
		{Old: "signing-key rotate", New: "rotate session-keys"},
		{Old: "signing-key", Instead: `use "iapmesh get session-keys" or "iapmesh rotate session-keys"`},
		{Old: SnapshotInspect, New: "check"},
		{Old: "snapshot pending", New: "get restore"},
	}
}

// Flag describes a renamed or removed flag of release 0.1. Names include the leading dashes.
type Flag struct {
	Command string // the command that has the flag; if empty, every command that has the New flag
	Old     string // includes "=VALUE" if only that value was removed
	New     string
	Default string // FLAG=VALUE that the old flag implies, unless that flag is given
	Note    string
	Instead string
}

const (
	newest    = "--limit now counts from the newest record"
	schedule  = `issue the key, then use "iapmesh schedule key"`
	byHolder  = `an administrator runs "iapmesh revoke key ID"; "iapmesh check --key-file FILE" shows the id`
	everyNode = "it also waits for nodes without contact, until --wait-timeout"
)

// Flags returns the renamed and removed flags.
func Flags() []Flag {
	return []Flag{
		{Old: "--wait=all", New: "--wait"},
		{Old: "--wait=live", New: "--wait", Note: everyNode},
		{Command: "audit query", Old: "--from", New: "--since", Default: "limit=0", Note: newest},
		{Command: "audit query", Old: "--to", New: "--until", Default: "limit=0", Note: newest},
		{Command: "audit tail", Old: "-F", New: "--follow"},
		{Command: "audit tail", Old: "--lines", New: "--limit"},
		{Command: "init", Old: "--mesh-address", New: "--advertise-mesh"},
		{Command: "key inspect", Old: "--file", New: "--key-file"},
		{Command: "key issue", Old: "--grace", Instead: schedule},
		{Command: "key issue", Old: "--rotate-every", Instead: schedule},
		{Command: "key issue", Old: "--rotator", Instead: schedule},
		{Command: "key issue", Old: "--selector", New: "--routes"},
		{Command: "key lineage", Old: "--from", New: "--since"},
		{Command: "key lineage", Old: "--proof", Instead: `use "iapmesh verify audit"`},
		{Command: "key lineage", Old: "--to", New: "--until"},
		{Command: "key revoke", Old: "--address", Instead: byHolder},
		{Command: "key revoke", Old: "--with-key-file", Instead: byHolder},
		{Command: "recover", Old: "--without-trail", New: "--without-audit-log"},
		{Command: "snapshot confirm", Old: "--unheard", New: "--unreported"},
		{Command: "snapshot restore", Old: "--found", New: "--new-mesh"},
		{Command: "snapshot restore", Old: "--without-trail", New: "--without-audit-log"},
		{Command: "status", Old: "--interval", Instead: "use --watch alone, which shows each change"},
	}
}

// FindCommand looks for an old command in args. It returns that command, and args rewritten to use its
// replacement. If there is none, it returns the zero Command and args unchanged.
func FindCommand(args []string) (Command, []string) {
	at, ownFlags := commandWords(args)
	for _, c := range Commands() {
		old := strings.Fields(c.Old)
		if len(at) < len(old) ||
			!slices.EqualFunc(at[:len(old)], old, func(i int, word string) bool { return args[i] == word }) {
			continue
		}
		if c.Old == "node" && (len(at) > 1 || !ownFlags) {
			break // the user means the current "node" command group
		}

		last := at[len(old)-1]
		line := slices.Concat(args[:last], strings.Fields(c.New), args[last+1:])
		if len(old) == 2 {
			line = slices.Delete(line, at[0], at[0]+1)
		}
		return c, line
	}
	return Command{}, args
}

// commandWords returns the indexes of the first two arguments that are neither flags nor flag values, as
// cobra finds them. It also reports whether it saw a non-global flag.
func commandWords(args []string) (at []int, ownFlags bool) {
	for i := 0; i < len(args) && len(at) < 2 && args[i] != "--"; i++ {
		name, _, hasValue := strings.Cut(args[i], "=")
		switch {
		case !strings.HasPrefix(name, "-"):
			at = append(at, i)
		case slices.Contains([]string{"-h", "--help", "-v", "--version"}, name):
		default:
			long := strings.HasPrefix(name, "--")
			ownFlags = ownFlags || long && !slices.Contains([]string{"--profile", "--output", "--timeout"}, name)
			if !hasValue && (long || len(name) == 2) {
				i++
			}
		}
	}
	return at, ownFlags
}
