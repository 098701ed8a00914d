package console

import (
	"cmp"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// consents lists the MCP clients that users have allowed in some sessions.
func (v *visit) consents(of []*iapmeshv1.SessionStatus) (*table, error) {
	t := &table{ID: "consents", Columns: []string{"User of an MCP client", "Client", "Allowed", "Ends", ""}}
	if !slices.ContainsFunc(v.view.Config.Routes, func(r *resource.Route) bool { return r.MCP != nil }) {
		return t, nil
	}
	resp, err := v.askForSessions(&iapmeshv1.ListSessionsRequest{Consents: true})
	if err != nil {
		return nil, err
	}
	wanted := map[string]bool{}
	for _, s := range of {
		wanted[s.SessionId] = true
	}
	all := slices.DeleteFunc(resp.Consents, func(c *iapmeshv1.Consent) bool { return !wanted[c.SessionId] })
	all, t.Pages = pageOf(v, "skip-consents", all)
	now := v.cfg.Now()
	for _, c := range all {
		name, end := cmp.Or(c.Email, c.Subject), cell{}
		if v.may(keyring.Operator) {
			end.Action = &action{URL: v.link(), Do: "end", Value: c.Id, Class: dangerous, Text: "Disconnect",
				Hidden: strings.Join([]string{c.Client, "of", name, "from", c.Route}, " ")}
		}
		t.add(cell{Text: name, Link: userLink(name), Small: "What this session opened",
			SmallLink: "/audit?from=24h&q=" + url.QueryEscape(c.SessionId)},
			cell{Text: cmp.Or(c.Client, "not known"), Small: c.Route},
			cell{Text: when(c.AllowedAt.AsTime(), now)}, cell{Text: when(c.EndsAt.AsTime(), now)}, end)
	}
	return t, nil
}
