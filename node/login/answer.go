package login

import (
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/login/internal/web"
	"github.com/iapmesh/iapmesh/node/page"
)

// fail records the error that a step has returned, and responds with it. A failure never redirects to a
// sign-in, because that could cause a redirect loop.
func (v *visit) fail(err error) {
	f := v.Report(err)
	if inAddress(v.HTTP) {
		v.leaveTicket(f)
		return
	}
	v.WriteFailure(f)
}

// cannotFinish is the failure for a step that belongs to no open sign-in of this browser.
func cannotFinish(err error, links ...page.Link) web.Failure {
	return web.Failure{
		Kind: fault.Invalid, Title: "This sign-in cannot be completed", Err: err, Links: links,
		Text: "It has expired, was already used, or was started in another browser. Go back to the application " +
			"and open it again.",
	}
}
