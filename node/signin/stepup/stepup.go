// Package stepup tells users, on a page or in a terminal, how step-up authentication would give them access.
//
// A page names only the kinds of missing requirements and never shows text from a StepUp, because anyone can
// put a StepUp in a link. Suggested commands need no shell quoting.
//
// Package node/resource determines which sign-ins would help, and node/signin/login requests them.
package stepup

import (
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/text/shell"
)

// PathPage is the path of the page that offers the step-up options in its query. It is used by an ingress
// that does not show the mesh's own pages.
const PathPage = "/.iapmesh/step_up"

// Confirm is the label of the step-up button.
const Confirm = "Verify your identity"

// Needs describes what a step-up option requires, such as "recent MFA and a managed device".
func Needs(option identity.StepUp) string {
	var all []string
	switch {
	case option.MFA:
		all = append(all, "recent MFA")
	case option.Fresh:
		all = append(all, "a recent sign-in")
	}
	if len(option.ACR) > 0 {
		all = append(all, "a stronger sign-in method (such as a passkey)")
	}
	if len(option.Devices) > 0 {
		all = append(all, "a managed device")
	}
	return strings.Join(all, " and ")
}

// Offer adds step-up options to a message. options must not be empty. The first option gets the button, and
// any existing button becomes a link. address returns the URL that starts an option.
func Offer(
	m *page.Message, application string, options []identity.StepUp, address func(identity.StepUp) string,
) {
	m.Title = application + " requires " + Needs(options[0])
	text := "Verify your identity to return to this page. Anything you already have open stays open."
	if len(options[0].Devices) > 0 {
		text += " If your browser asks for a certificate, choose this device's certificate."
	}
	m.Text = append(m.Text, text)

	var links []page.Link
	for _, other := range options[1:] {
		links = append(links, page.Link{Text: "Use " + Needs(other) + " instead", URL: address(other),
			Fragment: true})
	}
	if m.Button.Text != "" {
		links = append(links, m.Button)
	}

	m.Contact, m.Links = "", append(links, m.Links...) // if step-up fails, its error page shows the contact
	m.Button = page.Link{Text: Confirm, URL: address(options[0]), Fragment: true}
}

// Commands returns instructions for a CLI user to step up for host.
func Commands(host string, options []identity.StepUp) string {
	var text strings.Builder
	for i, option := range options {
		if i == 0 {
			text.WriteString("This requires " + Needs(option) + ". Run `")
		} else {
			text.WriteString(" Or, with " + Needs(option) + ": `")
		}
		text.WriteString("iapmesh login " + shell.Join(host, "--step-up", option.String()) + "`")
		if i == 0 {
			text.WriteString(", and try again")
		}
		text.WriteString(".")
	}
	return text.String()
}

// Link returns instructions for the user of an MCP client to step up. address is the URL that starts the
// step-up.
func Link(option identity.StepUp, address string) string {
	text := "This requires " + Needs(option) + ". Open " + address + " and then reconnect this client."
	if len(option.Devices) > 0 {
		text += " The client must run on that device."
	}
	return text
}
