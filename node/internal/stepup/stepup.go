// Package stepup tells users how a new sign-in would get them in: on a page, and in a terminal.
//
// Invariants. A page names only the kinds of what is missing, and no text of a StepUp, because anybody can
// write one into a link. A command needs no quotes in a shell.
//
// It leaves to node/resource which sign-ins would help, and to node/login to ask for them.
package stepup

import (
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/page"
)

// PathPage is the page that offers the ways in its query, for an ingress that shows no page of the mesh.
const PathPage = "/.iapmesh/step_up"

// Confirm is the text of the button.
const Confirm = "Verify your identity"

// Needs says what a way asks for, such as "a fresh second factor and a managed device".
func Needs(way identity.StepUp) string {
	var all []string
	switch {
	case way.MFA:
		all = append(all, "recent MFA")
	case way.Fresh:
		all = append(all, "a recent sign-in")
	}
	if len(way.ACR) > 0 {
		all = append(all, "a stronger sign-in method (such as a passkey)")
	}
	if len(way.Devices) > 0 {
		all = append(all, "a managed device")
	}
	return strings.Join(all, " and ")
}

// Offer makes a message offer some ways, of which there is at least one. The first gets the button, and a
// button that the message had becomes a link. address says where a way begins.
func Offer(
	m *page.Message, application string, ways []identity.StepUp, address func(identity.StepUp) string,
) {
	m.Title = application + " requires " + Needs(ways[0])
	text := "Verify your identity to return to this page. Anything you already have open stays open."
	if len(ways[0].Devices) > 0 {
		text += " If your browser asks for a certificate, choose this device's certificate."
	}
	m.Text = append(m.Text, text)
	var links []page.Link
	for _, other := range ways[1:] {
		links = append(links, page.Link{Text: "Use " + Needs(other) + " instead", URL: address(other),
			Fragment: true})
	}
	if m.Button.Text != "" {
		links = append(links, m.Button)
	}
	m.Contact, m.Links = "", append(links, m.Links...) // if it fails, that page says whom to ask
	m.Button = page.Link{Text: Confirm, URL: address(ways[0]), Fragment: true}
}

// Commands tells the user of a command line how to get in at a host.
func Commands(host string, ways []identity.StepUp) string {
	var text strings.Builder
	for i, way := range ways {
		if i == 0 {
			text.WriteString("This requires " + Needs(way) + ". Run `")
		} else {
			text.WriteString(" Or, with " + Needs(way) + ": `")
		}
		text.WriteString("iapmesh login " + host + " --step-up " + way.String() + "`")
		if i == 0 {
			text.WriteString(", and try again")
		}
		text.WriteString(".")
	}
	return text.String()
}

// Link tells the user of an MCP client how to get in. address is where the way begins.
func Link(way identity.StepUp, address string) string {
	text := "This requires " + Needs(way) + ". Open " + address + " and then reconnect this client."
	if len(way.Devices) > 0 {
		text += " The client must run on that device."
	}
	return text
}
