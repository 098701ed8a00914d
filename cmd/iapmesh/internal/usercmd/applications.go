package usercmd

import (
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/charmbracelet/x/ansi"
	"github.com/spf13/cobra"
	"golang.org/x/term"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/internal/userclient"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/signin/login/loginapi"
)

// NewApplicationsCommand returns the command "iapmesh get applications".
func NewApplicationsCommand(c *cli.Context) *cobra.Command {
	return &cobra.Command{
		Use: "get applications", Short: "List the applications and accounts that you can use or request",
		Long: `List the websites, SSH servers and databases that your "iapmesh login" can access, as in the
portal. Each account comes with a command that you can paste. Access that needs step-up
authentication or a just-in-time request is listed below the command that gets it.

Use -o wide for titles and all of a fleet's servers. For Kubernetes clusters, use
"iapmesh kubeconfig --all". The command never uses an administrator profile.`,
		Example: `  iapmesh get applications
  iapmesh get applications -o json`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			var list loginapi.Applications
			err := withLogin(cmd.Context(), c, "", func(client userclient.Client) (err error) {
				list, err = client.Applications(cmd.Context())
				return err
			})
			if err != nil {
				return err
			}

			if list.Incomplete {
				c.Note("warning: the access rules have changed, so this list may be incomplete. To update it, " +
					"run: iapmesh login")
			}
			return c.Print(list, func(t *cli.Table) { applicationsTable{t, terminalWidth(c)}.draw(list) })
		},
	}
}

// terminalWidth returns the number of columns of standard output, or 0 if it is not a terminal.
func terminalWidth(c *cli.Context) int {
	if f, ok := cli.Underlying(c.Stdout).(*os.File); ok {
		if width, _, err := term.GetSize(int(f.Fd())); err == nil {
			return width
		}
	}
	return 0
}

// applicationsTable prints a user's applications, in one section for each condition of access.
type applicationsTable struct {
	*cli.Table
	width int // 0 means unlimited
}

// applicationRow is one way to use an application.
type applicationRow struct {
	*loginapi.Application
	account, command string
	notes            []string // shown below the command
}

func (t applicationsTable) draw(list loginapi.Applications) {
	sections := t.sections(list.Applications)
	if now := sections[""][""]; len(now) > 0 {
		t.rows(now)
	} else {
		t.Line("you have no access to any applications right now")
		t.Line("To see your account and groups, run: iapmesh whoami")
	}
	t.stepUps("After you verify your identity:", sections[""])

	for _, g := range list.Groups {
		t.group(g, sections[g.Name])
	}

	if list.SSHSetup != "" {
		t.Line("")
		t.Styled(cli.Bold, "Before you first use ssh, run this once:")
		t.Line("  %s", list.SSHSetup)
	}
}

// sections returns the rows by the group to request, and then by the command for the step-up.
func (t applicationsTable) sections(all []loginapi.Application) map[string]map[string][]applicationRow {
	sections := map[string]map[string][]applicationRow{}
	for i := range all {
		a := &all[i]
		for _, access := range a.Access {
			stepUp := access.StepUpCommand
			if a.URL != "" { // the browser asks for the step-up
				stepUp = ""
			}
			if sections[access.Request] == nil {
				sections[access.Request] = map[string][]applicationRow{}
			}
			sections[access.Request][stepUp] = append(sections[access.Request][stepUp], t.rowsOf(a, access)...)
		}
	}
	return sections
}

func (t applicationsTable) rowsOf(a *loginapi.Application, access loginapi.Access) []applicationRow {
	const shownServers = 12

	rows := make([]applicationRow, max(1, len(access.Commands)))
	for i := range rows {
		rows[i] = applicationRow{Application: a, command: a.URL}
		if i < len(access.Commands) {
			rows[i].command = access.Commands[i]
		}
		if i < len(access.Accounts) {
			rows[i].account = access.Accounts[i]
		}

		switch {
		case len(access.Servers) > shownServers && !t.Wide:
			rows[i].notes = []string{"Servers: " + phrase.Some(access.Servers, shownServers) + " (see -o wide)"}
		case len(access.Servers) > 0:
			rows[i].notes = []string{"Servers: " + strings.Join(access.Servers, ", ")}
		}
	}

	last := &rows[len(rows)-1]
	if len(access.Servers) > 0 && strings.Contains(access.Servers[0], "*") {
		last.notes = append(last.notes, "Replace SERVER to complete a server's name.")
	}
	if a.Note != "" {
		last.notes = append(last.notes, a.Note)
	} else if a.Type == loginapi.TypeMCP {
		last.notes = append(last.notes, "Add this URL to your AI agent.")
	}
	return rows
}

// stepUps prints the rows that need a step-up, below the command for each step-up.
func (t applicationsTable) stepUps(heading string, byCommand map[string][]applicationRow) {
	for _, command := range slices.Sorted(maps.Keys(byCommand)) {
		if command != "" {
			t.Line("")
			t.Styled(cli.Bold, "%s", heading)
			t.Line("  %s", command)
			t.rows(byCommand[command])
		}
	}
}

// group prints a temporary group, and the access that a request would add.
func (t applicationsTable) group(g loginapi.Group, byStepUp map[string][]applicationRow) {
	heading := "On request"
	switch {
	case g.State == loginapi.RequestApproved:
		heading = "You are a member, and can ask for more time"
	case g.State == loginapi.RequestOpen:
		heading = "Your request is waiting for an approver"
	case g.Emergency:
		heading = "Emergency access, without approval"
	}

	t.Line("")
	t.Styled(cli.Bold, "%s: %s", heading, g.Name)
	t.text("  ", g.Description)
	if len(g.Opens) > 0 {
		t.text("  ", "Applications: "+phrase.Some(g.Opens, 10))
	}
	t.Line("  %s", g.Command)

	if len(byStepUp[""]) > 0 {
		t.rows(byStepUp[""])
	}
	t.stepUps("With "+g.Name+", after you verify your identity:", byStepUp)
}

// rows prints a table. A command is never cut, so that it can be pasted. If the table does not fit the
// terminal, each command gets a line of its own.
func (t applicationsTable) rows(rows []applicationRow) {
	name, account, command := len("NAME"), len("ACCOUNT"), 0
	for _, r := range rows {
		name = max(name, ansi.StringWidth(r.Name))
		account = max(account, ansi.StringWidth(r.account))
		command = max(command, ansi.StringWidth(r.command))
	}
	indent := name + account + 4

	if t.width > 0 && indent+command > t.width && !t.Wide {
		for _, r := range rows {
			if r.account == "" {
				t.Line("%s", r.Name)
			} else {
				t.Line("%s, as %s", r.Name, r.account)
			}
			t.Line("  %s", r.command)
			for _, note := range r.notes {
				t.text("  # ", note)
			}
		}
		return
	}

	t.Head("NAME", "+TITLE", "+TYPE", "ACCOUNT", "COMMAND OR URL")
	for _, r := range rows {
		t.Row(r.Name, r.Title, r.Type, r.account, r.command)
		for _, note := range r.notes {
			for _, line := range t.wrap(note, indent+len("# ")) {
				t.Row(" ", " ", " ", " ", cli.Cell{Text: "# " + line, Style: cli.Dim})
			}
		}
	}
}

// text prints wrapped text, with a prefix on each line.
func (t applicationsTable) text(prefix, text string) {
	for _, line := range t.wrap(text, len(prefix)) {
		t.Line("%s%s", prefix, line)
	}
}

// wrap breaks text between words, so that it fits the terminal after an indent.
func (t applicationsTable) wrap(text string, indent int) []string {
	text = strings.Join(strings.Fields(text), " ")
	switch {
	case text == "":
		return nil
	case t.width <= 0:
		return []string{text}
	}
	return cli.Wrap(text, t.width-indent)
}
