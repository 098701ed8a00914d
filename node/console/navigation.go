package console

import "strings"

// section is an entry of the navigation, and its pages. The first one is where the entry leads.
type section struct {
	name  string
	pages []cell
}

func sections() []section {
	return []section{
		{"Overview", []cell{{Text: "Regions", Link: "/"}, {Text: "Nodes", Link: "/nodes"}}},
		{"Access", []cell{{Text: "Routes", Link: "/access"}, {Text: "Requests", Link: requestsPath},
			{Text: "Identity providers", Link: "/access/providers"}}},
		{"Sessions", []cell{{Text: "Signed in", Link: "/sessions"}, {Text: "Connections", Link: "/connections"}}},
		{"Keys", []cell{{Text: "Provisioning keys", Link: "/keys"}, {Text: "Session keys", Link: "/session-keys"}}},
		{"Audit", []cell{{Text: "Log", Link: "/audit"}, {Text: "Recordings", Link: "/recordings"},
			{Text: "Proof", Link: "/audit/proof"}}},
	}
}

// navigation returns the sections, and the pages of the current one. A page is current at its own address.
func navigation(current, path string) (top, tabs []cell) {
	for _, s := range sections() {
		top = append(top, cell{Text: s.name, Link: s.pages[0].Link, Current: s.name == current})
		if s.name != current {
			continue
		}
		for _, page := range s.pages {
			page.Current = page.Link == path || page.Link == strings.TrimSuffix(path, "/")
			tabs = append(tabs, page)
		}
	}
	return top, tabs
}
