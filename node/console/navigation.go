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
			{Text: "Identity providers", Link: "/access/providers"},
			{Text: "Resources", Link: resourcesPath}, {Text: "History", Link: configHistoryPath}}},
		{"Sessions", []cell{{Text: "Signed in", Link: "/sessions"}, {Text: "Connections", Link: "/connections"},
			{Text: "Users", Link: "/users"}, {Text: "Devices", Link: "/devices"}}},
		{"Keys", []cell{{Text: "Provisioning keys", Link: "/keys"}, {Text: "Session keys", Link: "/session-keys"}}},
		{"Audit", []cell{{Text: "Log", Link: "/audit"}, {Text: "Recordings", Link: "/recordings"},
			{Text: "Proof", Link: "/audit/proof"}}},
	}
}

// navigation returns the sections, and the pages of the current one. Of these, the current one has the
// longest address with which the path begins.
func navigation(current, path string) (top, tabs []cell) {
	if strings.HasSuffix(path, "/recording") { // it stands below its request
		path = "/recordings"
	} else if strings.HasPrefix(path, "/requests/") {
		path = "/audit"
	}
	for _, s := range sections() {
		top = append(top, cell{Text: s.name, Link: s.pages[0].Link, Current: s.name == current})
		if s.name != current {
			continue
		}
		tabs = s.pages
		at := -1
		for i, page := range tabs {
			if strings.HasPrefix(path, page.Link) && (at < 0 || len(page.Link) > len(tabs[at].Link)) {
				at = i
			}
		}
		if at >= 0 {
			tabs[at].Current = true
		}
	}
	return top, tabs
}
