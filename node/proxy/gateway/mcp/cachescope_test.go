package mcp_test

import (
	"encoding/json"
	"net/http"
	"reflect"
	"strings"
	"testing"
	"testing/iotest"
)

func readRequest(headers ...string) *http.Request {
	return request("POST", message("resources/read", `{"uri":"file:///a"}`), headers...)
}

func TestPublicCacheScopeIsRewrittenToPrivate(t *testing.T) {
	t.Parallel()
	const result = `{"id":7,"result":{"contents":[{"cacheScope":"public","text":"\"cacheScope\":\"public\""}],` +
		`"cacheScope":SCOPE,"ttlMs":9}}`
	for contentType, body := range map[string]string{
		"application/json": result,
		stream:             ": \"\n\ndata: it\"s\n\nid: 1\ndata: " + result + "\n\n",
	} {
		in, want := strings.Replace(body, "SCOPE", `"pub\u006cic"`, 1), strings.Replace(body, "SCOPE", `"private"`, 1)
		for _, method := range []string{"resources/read", "resources/list", "resources/templates/list",
			"prompts/list", "tools/list", "server/discover", "example.com/list"} {
			for _, headers := range [][]string{nil, {"Mcp-Session-Id: 1"}} {
				r := request("POST", message(method, "{}"), headers...)
				got, err := filtered(r, contentType, iotest.OneByteReader(strings.NewReader(in)))
				if got != want || err != nil {
					t.Errorf("%s with headers %v: response = %q, %v; want %q", method, headers, got, err, want)
				}
			}
		}
	}
}

func TestCacheScopeIsRewrittenInUnusualLayouts(t *testing.T) {
	t.Parallel()
	for _, in := range []string{
		"data: {\"result\":\r\ndata: {\"cacheScope\" :\r\ndata: \"public\"}}\r\n\r\n",
		`data:{"Result":{"cache\u0053cope":"public","cacheScope":"public"}}`,
	} {
		got, err := filtered(readRequest(), stream, strings.NewReader(in))
		if got != strings.ReplaceAll(in, "public", "private") || err != nil {
			t.Errorf("filtering %q = %q, %v; want every public replaced by private", in, got, err)
		}
	}
}

func TestCacheScopeAfterLargeResourceBecomesPrivate(t *testing.T) {
	t.Parallel()
	in := `{"result":{"contents":[{"blob":"` + strings.Repeat("A", 17<<20) + `"}],"cacheScope":"public"}}`
	got, err := filtered(readRequest(), "application/json", strings.NewReader(in))
	if len(got) != len(in)+1 || !strings.HasSuffix(got, `"cacheScope":"private"}}`) || err != nil {
		t.Errorf("filtering %d bytes gave %d bytes (error %v), want only the trailing cacheScope changed to private",
			len(in), len(got), err)
	}
}

func FuzzCacheScope(f *testing.F) {
	f.Add(`{"result":{"cacheScope":"public","a":{"cacheScope":"\\"}},"cacheScope":"public"}`)
	f.Fuzz(func(t *testing.T, body string) {
		_, _ = filtered(readRequest(), stream, strings.NewReader(body))
		got, err := filtered(readRequest(), "application/json", strings.NewReader(body))
		if err != nil || json.Valid([]byte(body)) && !json.Valid([]byte(got)) {
			t.Fatalf("filtering %q = %q, %v; want no error, and valid JSON to stay valid", body, got, err)
		}

		var before, after struct {
			Result map[string]json.RawMessage `json:"result"`
		}
		if json.Unmarshal([]byte(body), &before) != nil || json.Unmarshal([]byte(got), &after) != nil {
			return
		}
		for key, value := range before.Result {
			if strings.EqualFold(key, "cacheScope") && value[0] == '"' {
				before.Result[key] = json.RawMessage(`"private"`)
			}
		}
		if !reflect.DeepEqual(before, after) {
			t.Fatalf("filtering %q = %q, want only cacheScope changed", body, got)
		}
	})
}
