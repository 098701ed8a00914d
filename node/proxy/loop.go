package proxy

import (
	"encoding/hex"
	"hash/fnv"
	"net/http"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/page"
)

// headerHops lists one fingerprint for each time the request was sent to an upstream, such as
// "1f0c22ab,9e3d0071". An application may copy the header into its own calls through the mesh, so its
// presence does not imply a loop. A client may forge it, so it affects only the request that carries it
// (docs/decisions/0101-load-shedding-and-loop-detection.md).
const headerHops = "X-Iapmesh-Hops"

const (
	maxIdenticalHops = 5  // hops with the same method and URL
	maxHops          = 32 // hops in total, because a loop may change the path in each round

	fingerprintLength = 8
)

var loopDetected = answer{status: http.StatusLoopDetected, code: "loop_detected",
	title: "This request is in a forwarding loop",
	text:  "For the administrator: an upstream points back to the mesh. Point it at the application itself."}

// fingerprint returns a hash of the request's method and URL that is the same on all proxies of a mesh.
func (x *exchange) fingerprint() string {
	var mesh string
	if settings := x.req.View.Config.Settings; settings != nil {
		mesh = settings.Issuer
	}

	hash := fnv.New32a()
	for _, part := range [...]string{mesh, x.in.Method, x.req.Host, x.in.RequestURI} {
		_, _ = hash.Write([]byte(part)) // never fails
	}
	var sum [fingerprintLength / 2]byte
	return hex.EncodeToString(hash.Sum(sum[:0]))
}

// earlierHops returns up to maxHops valid fingerprints. It reads the headers as they arrived, so naming
// headerHops in Connection has no effect.
func earlierHops(h http.Header) (hops []string) {
	for hop := range elements(h[headerHops]) {
		if len(hop) == fingerprintLength && strings.Trim(hop, "0123456789abcdef") == "" {
			hops = append(hops, hop)
		}
		if len(hops) == maxHops {
			break
		}
	}
	return hops
}

// addHop sets x.hops for the upstream. If it returns false, it has refused the request as a loop.
func (x *exchange) addHop() bool {
	x.hops = x.fingerprint()
	earlier := earlierHops(x.in.Header)
	if len(earlier) == 0 {
		return true
	}

	list := strings.Join(earlier, ",")
	if len(earlier) == maxHops || strings.Count(list, x.hops) >= maxIdenticalHops {
		x.refuse(x.loopAnswer())
		return false
	}
	x.hops = list + "," + x.hops
	return true
}

// cameBack reports whether the mesh has already forwarded this very request. The first pass removes the
// session cookie, so on a route that requires sign-in, a loop would send the user to sign in again and again.
func (x *exchange) cameBack() bool {
	return !x.isAuthCheck() && slices.Contains(earlierHops(x.in.Header), x.fingerprint())
}

// loopAnswer returns the answer for a forwarding loop. It contains the route's name, so it must be sent only
// to callers who have access.
func (x *exchange) loopAnswer() answer {
	a := loopDetected
	a.title = "Route " + x.req.Route.Name + " leads into a forwarding loop"
	return a
}

// checkLoop returns a refusal if the upstream's response says that a later hop has detected a loop.
func (x *exchange) checkLoop(res *http.Response) error {
	if res.StatusCode != loopDetected.status || res.Header.Get(page.ResponseHeader) != loopDetected.code {
		return nil
	}

	// Note the loop for the route's warning only at the first hop, because at any later hop the client could
	// have forged the list.
	if len(x.hops) == fingerprintLength {
		x.route.load.looped.note(x.p.cfg.Now())
	}
	return &refusal{x.loopAnswer()}
}
