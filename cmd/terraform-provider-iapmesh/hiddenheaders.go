package main

import (
	"maps"

	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"github.com/iapmesh/iapmesh/node/resource/headersecret"
)

// withPriorHeaders replaces each placeholder in a refreshed resource's request_headers with the header's
// value in prior. The mesh shows credentials only to owners, and a viewer's plan must not report them as
// drift.
func withPriorHeaders(now, prior tftypes.Value) tftypes.Value {
	field := tftypes.NewAttributePath().WithAttributeName("request_headers")
	headers, priorHeaders := valueAt(now, field), valueAt(prior, field)
	if headers.IsNull() || priorHeaders.IsNull() || !priorHeaders.IsKnown() {
		return now
	}

	values := maps.Clone(attributes(headers))
	for name, v := range values {
		var text string
		old := attributes(priorHeaders)[name]
		if v.As(&text) == nil && headersecret.IsPlaceholder(text) && !old.IsNull() && old.Type().Is(v.Type()) {
			values[name] = old
		}
	}

	out := maps.Clone(attributes(now))
	out["request_headers"] = tftypes.NewValue(headers.Type(), values)
	return tftypes.NewValue(now.Type(), out)
}
