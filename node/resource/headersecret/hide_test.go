package headersecret_test

import (
	"fmt"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource/headersecret"
)

func TestHideReplacesOnlyWhatCallerMayNotSee(t *testing.T) {
	t.Parallel()
	route := func(key, tenant string) []byte {
		return fmt.Appendf(nil, `{"kind":"Route","request_headers":{"X-Gone":"","X-Key":%q,"X-Tenant":%q},`+
			`"response_headers":{"X-Gone":"","X-Key":"s3cr3t","X-Tenant":"shop"},"future":1}`, key, tenant)
	}
	stored := route("s3cr3t", "shop")

	for name, tc := range map[string]struct{ got, want []byte }{
		"owner":  {headersecret.AllValues.Hide(stored), stored},
		"viewer": {headersecret.NoCredentials.Hide(stored), route(headersecret.Placeholder, "shop")},
		"editor": {headersecret.NoValues.Hide(stored),
			route(headersecret.EditorPlaceholder, headersecret.EditorPlaceholder)},
		"same credential": {headersecret.NoCredentials.HideChanged(stored, route("s3cr3t", "wiki")),
			route(headersecret.Placeholder, "shop")},
		"changed credential": {headersecret.NoCredentials.HideChanged(stored, route("0th3r", "shop")),
			route(headersecret.OtherPlaceholder, "shop")},
	} {
		if string(tc.got) != string(tc.want) {
			t.Errorf("%s: got %s, want %s", name, tc.got, tc.want)
		}
	}
}
