package console

import (
	"cmp"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
)

// consents lists the MCP clients that users have allowed in the sessions that the search finds.
func (v *visit) consents() (*table, error) {
	t := &table{ID: "consents", Columns: []string{"User of an MCP client", "Client", "Allowed", "Ends", ""}}
	if !slices.ContainsFunc(v.view.Config.Routes, func(r *resource.Route) bool { return r.MCP != nil }) {
		return t, nil
	}
	resp, pages, err := v.searchSessions("skip-consents", true)
	if err != nil {
		return nil, err
	}
	t.Pages = pages
	now := v.cfg.Now()
	for _, c := range resp.Consents {
		name, end := cmp.Or(c.Email, c.Subject), cell{}
		if v.may(keyring.Operator) {
			end.Action = &action{URL: v.link(), Do: "end", Value: c.Id, Class: dangerous, Text: "Disconnect",
				Hidden: strings.Join([]string{c.Client, "of", name, "from", c.Route}, " ")}
		}
		t.add(cell{Text: name, Link: userLink(name), Small: "Session activity",
			SmallLink: "/audit?from=24h&q=" + url.QueryEscape(c.SessionId)},
			cell{Text: cmp.Or(c.Client, "unknown"), Small: c.Route},
			cell{Text: when(c.AllowedAt.AsTime(), now)}, cell{Text: when(c.EndsAt.AsTime(), now)}, end)
	}
	return t, nil
}
