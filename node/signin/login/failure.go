package login

import (
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
)

// fail records the error returned by a sign-in step and writes the error response. A failure never redirects
// to a sign-in, because that could cause a redirect loop.
func (v *visit) fail(err error) {
	f := v.Report(err)
	if hasTicket(v.HTTP) {
		v.redirectToFailure(f)
		return
	}
	v.WriteFailure(f)
}

// cannotFinish returns the failure for a request that does not belong to any of this browser's pending
// sign-ins.
func cannotFinish(err error, links ...page.Link) web.Failure {
	return web.Failure{
		Kind: fault.Invalid, Title: "This sign-in cannot be completed", Err: err, Links: links,
		Text: "It has expired, was already used, or was started in another browser. Go back to the application " +
			"and open it again.",
	}
}
