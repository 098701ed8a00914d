package mcp_test

import (
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/mcp"
	"github.com/iapmesh/iapmesh/node/resource/target"
)

const appTools = `{"id":"q","result":{"nextCursor":"2","tools":[` +
	`{"name":"nested","_meta":{"ui":{"resourceUri":"ui:\/\/a"}}},{"name":"flat","_meta":{"ui/resourceUri":"ui://a"}},` +
	`{"name":"both","_meta":{"ui":{"resourceUri":"ui://b"},"ui/resourceUri":"ui://a"}},` +
	`{"name":"longer","_meta":{"ui":{"resourceUri":"ui://a/b"}}},{"name":"text","description":"ui://a"},7]}}`

// beginLookup returns a lookup of the tools for the page ui://a. Its first request has the ID q.
func beginLookup(t *testing.T) (*mcp.ToolLookup, *http.Request) {
	read := request("POST", message("resources/read", `{"uri":"ui://a","_meta":{"k":1}}`),
		"Mcp-Method: resources/read", "Mcp-Name: ui://a")
	c, err := mcp.Read(read, mcp.MaxBody, unlimited)
	if err != nil {
		t.Fatal(err)
	}

	lookup := c.LookUpTools()
	lookup.Request(t.Context(), read, "q")
	return lookup, read
}

func TestToolLookupFindsToolsOfPageAndPaginates(t *testing.T) {
	t.Parallel()
	other := strings.NewReplacer(`"q"`, `"other"`, "nested", "wrong").Replace(appTools)
	for contentType, body := range map[string]string{
		"application/json": appTools,
		stream: "id: 1\ndata: \n\ndata: " + other + "\n\nevent: message\ndata: " +
			strings.Replace(appTools, ",", ",\ndata: ", 1) + "\n\n",
	} {
		lookup, read := beginLookup(t)
		tools, more, err := lookup.ReadList(http.Header{"Content-Type": {contentType}}, []byte(body))
		if !slices.Equal(tools, []string{"nested", "flat"}) || !more || err != nil {
			t.Errorf("%s: ReadList = %q, more = %t, error %v; want [nested flat] and more pages",
				contentType, tools, more, err)
		}

		second := lookup.Request(t.Context(), read, "r")
		sent, _ := io.ReadAll(second.Body)
		const want = `{"jsonrpc":"2.0","id":"r","method":"tools/list","params":{"_meta":{"k":1},"cursor":"2"}}`
		if string(sent) != want || second.Header.Get("Mcp-Method") != "tools/list" || second.Header["Mcp-Name"] != nil {
			t.Errorf("second request: body %s, headers %v; want tools/list with cursor 2 and no Mcp-Name", sent, second.Header)
		}
	}
}

func FuzzToolLookup(f *testing.F) {
	f.Add(appTools)
	f.Add("data: " + appTools + "\n\n")
	f.Fuzz(func(t *testing.T, body string) {
		for _, contentType := range []string{"application/json", stream} {
			lookup, _ := beginLookup(t)
			tools, _, _ := lookup.ReadList(http.Header{"Content-Type": {contentType}}, []byte(body))
			if slices.ContainsFunc(tools, func(name string) bool { return !target.IsToolName(name) }) {
				t.Fatalf("ReadList(%q) = %q, want only valid tool names", body, tools)
			}
		}
	})
}
