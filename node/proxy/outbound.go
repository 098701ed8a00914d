package proxy

import (
	"context"
	"net/http"
	"net/http/httptrace"
	"net/url"
)

// outbound holds the request to an upstream and its parts in one allocation. It is also the request's
// context. It is never reused, because a transport may still read the request after the handler has returned.
type outbound struct {
	context.Context
	request http.Request
	url     url.URL
	interim interim
	trace   httptrace.ClientTrace
	traced  context.Context // holds only the trace, whose context key httptrace does not export
}

// newOutbound copies the user's request without its URL, body and hop-by-hop headers.
func newOutbound(ctx context.Context, x *exchange) *outbound {
	o := &outbound{Context: ctx, interim: interim{x: x}}
	o.trace.Got1xxResponse = o.interim.pass
	if x.body.upload != nil {
		o.trace.WroteRequest = x.body.upload.wroteRequest
	}

	// Use an empty context, because WithClientTrace would search all parents of ctx for another trace.
	o.traced = httptrace.WithClientTrace(context.Background(), &o.trace)

	o.request = *x.in.WithContext(o)
	o.request.URL, o.request.Body = &o.url, nil
	o.request.Header = endToEnd(x.in, x.upgrades(), x.route.addedHeaders())
	return o
}

type exchangeKey struct{}

// Value implements context.Context.
func (o *outbound) Value(key any) any {
	if key == (exchangeKey{}) {
		return o.interim.x
	}
	if trace := o.traced.Value(key); trace != nil {
		return trace
	}
	return o.Context.Value(key)
}

// exchangeOf returns the exchange that an outbound request belongs to.
func exchangeOf(ctx context.Context) *exchange {
	x, _ := ctx.Value(exchangeKey{}).(*exchange)
	return x
}

// addedHeaders estimates how many headers the proxy adds to a request, for preallocation.
func (rp *routePlan) addedHeaders() int {
	const onEveryRoute = 8 // five forwarding headers, the request ID, the region and the hops
	return onEveryRoute + len(rp.requests) + len(rp.secrets) + len(rp.assertions) + len(rp.claims)
}
