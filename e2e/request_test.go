package e2e_test

import (
	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
)

// asksForAccess follows "Try it" of docs/access-on-request.md. Ana is signed in, and bob has another browser.
func (b *checkedBrowser) asksForAccess() {
	west, south := b.mesh.In("eu-west"), b.mesh.In("ap-south")
	b.mesh.Run("apply", "-f", "request.yaml", "--wait")
	invoices := south.URL(b.mesh.Hosts.Billing, "/?year=2026&q=a%20b")
	b.visits(invoices)
	b.checks("denied-ask", "You may not open Billing")
	b.clicks("Ask for temporary access")
	b.checks("ask", "Ask for billing", "Look at invoices", "dev/finance")
	b.does("say why", chromedp.SendKeys("#reason", "<img src=x> the closing of the year"+kb.Enter))
	b.checks("request-waits", "Your request waits for an approver", "1 hour")

	bob := b.beside()
	bob.signsInAs("bob", west.URL(b.mesh.Hosts.SignIn, "/"))
	bob.checks("portal-waiting", "Requests that wait for your answer")
	bob.clicks("ana@example.com asks for billing")
	bob.checks("request-answer", "<img src=x> the closing of the year")
	bob.clicks("Approve for 1 hour")
	bob.checks("request-approved", "The request of ana@example.com is approved")

	b.arrives(south.URL(b.mesh.Hosts.Billing, "/"))
	b.reads("ana@example.com", "2026-0042")
	if at := b.location(); at != invoices {
		b.t.Errorf("ana is at %s, want %s", at, invoices)
	}
	b.visits(west.Console + "/access/route/billing")
	b.checks("route-on-request", "1 can ask for temporary access", "temporary/billing")
	b.clicks("Requests")
	b.checks("requests", "1 user has temporary access", "<img src=x> the closing", "approved by bob@example.com")
	b.clicks("ana@example.com")
	b.checks("membership", "Request of ana@example.com for temporary/billing", "<img src=x> the closing")
	b.visits(south.URL(b.mesh.Hosts.SignIn, "/"))
	b.checks("portal-member", "Billing", "Access on request")
	b.clicks("You have it until")
	b.checks("request-own", "GMT+5:30 (in ", "Times are in Asia/")
	b.clicks("End this access now")
	b.reads("This request was withdrawn")
	b.visits(invoices)
	b.reads("You may not open Billing")
}
