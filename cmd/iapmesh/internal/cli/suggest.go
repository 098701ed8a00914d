package cli

import (
	"strings"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/internal/release/compat"
)

// unknownCommand returns the error for an unknown subcommand of group, suggesting the most likely
// alternative.
func unknownCommand(group *cobra.Command, words []string) error {
	typed := append(strings.Fields(group.CommandPath())[1:], words...)
	candidates := []alternative{alternativeTo(typed[0])}
	if len(typed) > 1 {
		candidates = append(candidates, alternative{command: typed[1] + " " + typed[0]})
	}
	for _, near := range group.SuggestionsFor(words[0]) {
		path := strings.Fields(group.CommandPath() + " " + near)[1:]
		candidates = append(candidates, alternative{command: strings.Join(path, " ")})
	}

	for _, a := range candidates {
		path, _, _ := strings.Cut(a.command, " -")
		if path == "" || Lookup(group.Root(), path) == nil {
			continue
		}

		err := Usagef("unknown command %q: did you mean %q?", words[0], compat.VerbFirst("iapmesh "+a.command))
		if a.advice != "" {
			return Hint(err, "%s", a.advice)
		}
		return err
	}

	if group.HasParent() && !group.Hidden {
		var names []string
		for _, sub := range group.Commands() {
			names = append(names, sub.Name())
		}
		return Usagef("unknown command %q: %q must be followed by one of: %s", words[0], group.Name(),
			strings.Join(names, ", "))
	}
	return Usagef("unknown command %q", words[0])
}

// alternative is a command to suggest, with optional advice on how to use it.
type alternative struct{ command, advice string }

// alternativeTo maps a command name that is common in other tools to the iapmesh equivalent.
func alternativeTo(word string) alternative {
	switch word {
	case "logout", "signout", "sign-out":
		return alternative{"login --sign-out", `To end an administrator session, use "iapmesh admin logout".`}
	case "deny", "reject":
		return alternative{command: "refuse request"}
	case "backup":
		return alternative{command: "save snapshot"}
	case "list", "ls", "show":
		return alternative{command: "get"}
	case "remove", "rm":
		return alternative{command: "delete"}
	case "log", "logs":
		return alternative{command: "query audit"}
	case "block", "offboard":
		return alternative{"revoke user --block", `To block a managed device, use "iapmesh revoke device --block".`}
	case "create", "add":
		return alternative{"apply -f FILE", `Routes and other resources are created from YAML files. ` +
			`To add a node or a region, start with "iapmesh issue key".`}
	case "edit":
		return alternative{"apply -f FILE", `Export the resource with "iapmesh get route/NAME -o yaml > FILE", ` +
			`edit the file, and apply it.`}
	case "join":
		return alternative{"setup --join HOST:PORT", `To add a node, run "iapmesh issue key" as an administrator. ` +
			`It prints the full command to run on the new machine.`}
	}
	return alternative{}
}
