package login

import (
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/policy"
)

// A browser presents its device certificate before it visits the identity provider (docs/decisions/0092):
//
//	auth.example.com     /.iapmesh/sign_in          sets the attempt cookie, 302 →
//	device.example.com   /.iapmesh/device           requests a certificate, 302 with the encrypted result →
//	auth.example.com     /.iapmesh/sign_in/device   adds the device to the attempt for the provider, 302 →
//
// The result is usable only with its attempt's cookie, so a user who follows an attacker's link does not lend
// their device to the attacker. Every sign-in checks the device again; a cookie alone never gives a new
// session a device.

const (
	// PathDevice is the path under Settings.device_url that requests the device certificate.
	PathDevice = Prefix + "device"

	pathDeviceShown = web.PathSignIn + "/device"

	// deviceCookie marks a browser that has presented a device certificate, so that its next sign-in requests
	// the certificate again. The cookie proves nothing.
	deviceCookie = session.CookiePrefix + "device"

	resultLife = time.Minute
)

// deviceQuestion is the request that the sign-in host sends to device_url.
type deviceQuestion struct {
	Attempt string `json:"a"`
	Port    string `json:"p,omitempty"` // the sign-in host's port, formatted as in web.Request
	Expires int64  `json:"e"`
}

// deviceResult is the result of a device check. It holds either the device or the reason why there is none.
type deviceResult struct {
	Device  *identity.Device `json:"d,omitempty"`
	Problem deviceProblem    `json:"p,omitempty"`
	Reason  string           `json:"r,omitempty"` // for the audit log
	Expires int64            `json:"e"`
}

// deviceProblem is the reason why a device check failed.
type deviceProblem string

const (
	noCertificate  deviceProblem = "none"
	badCertificate deviceProblem = "refused"
	otherAuthority deviceProblem = "other_authority"
	deviceRevoked  deviceProblem = "revoked"
	cannotCheck    deviceProblem = "unavailable"
	notForPrograms deviceProblem = "not_for_this_program"
)

// explain returns the title and text of the error page for the problem.
func (p deviceProblem) explain() (title, text string) {
	const restart = " Your browser remembers which certificate you chose. To choose again, restart the browser."
	switch p {
	case noCertificate:
		return "This is not a managed device", "Your browser did not present a managed device certificate. Use a " +
			"computer or phone managed by your organization." + restart
	case otherAuthority:
		return "This application requires a different device", "Your device is managed, but this " +
			"application does not accept this type of device." + restart
	case deviceRevoked:
		return "This device is blocked", "Its certificate was revoked, or an administrator has blocked it."
	case cannotCheck:
		return "Your device cannot be checked at the moment", "The device revocation list is out of date. Try " +
			"again later."
	case notForPrograms:
		return "This CLI cannot use your device", "The CLI must run on the device itself. Run iapmesh " +
			"login there, without --no-browser."
	case badCertificate:
	}
	return "Your device certificate is not valid", "It has expired, or this organization does not " +
		"accept it as a device certificate." + restart
}

// allowsDevice reports whether a sign-in for t may include a device. It is false for a CLI that could be
// running on another computer.
func (v *visit) allowsDevice(t web.Target) bool {
	if t.Host != v.Settings.SignInHost || t.Path() != PathCommandLine {
		return true
	}
	_, rest, _ := strings.Cut(t.URI, "?")
	query, _ := url.ParseQuery(rest) // on error, the CLI just gets no device
	p, err := programOf(query)
	return err == nil && p.readsForm
}

// wantsDevice reports whether a new sign-in should start with a device check.
func (v *visit) wantsDevice(asked request) bool {
	if len(v.View.Config.DeviceCAs) == 0 || !v.allowsDevice(asked.Target) {
		return false
	}
	if len(asked.stepUp().Devices) > 0 || cookieValue(v.HTTP, deviceCookie) != "" {
		return true
	}
	route := asked.Target.Match(v.View)
	if name, ok := strings.CutPrefix(asked.Target.Path(), web.PathConsent); ok && route == nil {
		route = v.View.Config.Route(name)
	}
	return route != nil && requiresDevice(v.View.Config.Policy, route.Name, asked.Target.Path())
}

// requiresDevice reports whether every user needs a managed device to access a path. The result only saves
// the user a step-up, so other spellings of the path can be ignored.
func requiresDevice(set *policy.Set, route, path string) bool {
	return set.Demands(route).OnlyDevices ||
		slices.ContainsFunc(set.Requirements(route), func(req policy.Requirement) bool {
			return len(req.Devices) > 0 && strings.HasPrefix(path+"/", req.Under+"/")
		})
}

// toDevice redirects the browser to device_url, from where it continues to the provider.
func (v *visit) toDevice(b *boxes, provider string, asked request, choose bool) error {
	now := v.cfg.Now()
	id := newAttemptID(now)
	a := attempt{Request: asked, Provider: provider, Began: now.Unix(), AtDevice: true, Choose: choose}
	question, err := b.sealJSON(sealedDevice, "", deviceQuestion{id, v.Port, now.Add(attemptLife).Unix()})
	if err == nil {
		err = v.writeAttempt(b, id, a, http.SameSiteLaxMode)
	}
	if err != nil {
		return err
	}
	// Clear the cookie so that the user's next try skips device_url, in case it is unreachable.
	v.clearCookie(deviceCookie)
	v.Redirect("sign_in", v.Settings.DeviceURL+PathDevice+"?"+url.Values{"request": {question}}.Encode())
	return nil
}

// deviceShown serves pathDeviceShown. It reads the result of the device check and continues to the provider.
func (v *visit) deviceShown() error {
	query := v.HTTP.URL.Query()
	if !query.Has("result") {
		return cannotFinish(fault.New(fault.Invalid, "device: the check belongs to no sign-in of this browser"),
			v.PortalLink()...)
	}

	b, err := v.boxes(v.View)
	if err != nil {
		return err
	}
	a, result, err := v.takeResult(b, query.Get("state"), query.Get("result"))
	if err != nil { // render no page here: the user could be tricked into copying its URL
		v.Redirect("sign_in", v.SignInURL(pathDeviceShown, nil))
		return nil
	}

	v.Aim, v.Provider = a.Request.Target, a.Provider
	if d := result.Device; d != nil {
		v.setCookie(deviceCookie, "1", accountLife)
		if wanted := a.Request.stepUp().Devices; len(wanted) > 0 && !slices.Contains(wanted, d.Authority) {
			result = deviceResult{Problem: otherAuthority, Reason: fmt.Sprintf("%s is not of %q", d.Name(), wanted)}
		}
	}

	if result.Device == nil && len(a.Request.stepUp().Devices) > 0 {
		return v.deviceFailure(a.Request, result)
	}
	a.Request.Device = result.Device
	return v.toProvider(b, a.Provider, a.Request, a.Choose)
}

// takeResult decrypts the result of a device check and consumes the attempt that requested it. The result is
// used up even if this browser does not have the attempt.
func (v *visit) takeResult(b *boxes, id, sealed string) (a attempt, r deviceResult, err error) {
	if !validAttemptID(id) {
		return a, r, fault.New(fault.Invalid, "device: the state is not valid")
	}

	if err := b.openJSON(sealedDevice, id, sealed, &r); err != nil {
		return a, r, err
	}
	if v.cfg.Now().Unix() > r.Expires {
		return a, r, fault.New(fault.Unauthenticated, "device: the result has expired")
	}

	if r.Device != nil { // so that only clients with a device can fill the replay cache
		if err := v.seen.Add("device "+id, v.cfg.Now(), seenFor); err != nil {
			return a, r, err
		}
	}

	a, err = v.takeAttempt(b, id)
	if err == nil && !a.AtDevice {
		err = fault.New(fault.Invalid, "device: the attempt has asked for none")
	}
	return a, r, err
}

func (v *visit) deviceFailure(asked request, r deviceResult) error {
	title, text := r.Problem.explain()
	return v.stepUpFailed(asked, title, text, fault.New(fault.Denied, "device: %s", r.Reason))
}

// misdirected responds to a device check that arrived at the regular HTTPS listener. Status 421 makes a
// browser that reused a connection to another host open a new connection (RFC 9110 §15.5.20).
func (v *visit) misdirected() error {
	return web.Failure{Status: http.StatusMisdirectedRequest, Title: "Your device cannot be checked",
		Text: "For the administrator: device_url points to the HTTPS listener. It must point to the proxies' " +
			"listen.device, with TCP passthrough.",
		Err: errors.New("device: device_url leads to listen.proxy, not to listen.device")}
}

// ServeDevice serves the listener that requests device certificates. r.TLS must come from the caller's own
// TLS handshake, in which the client proved possession of its key.
//
// A dedicated listener without TLS resumption avoids certificate prompts on other hosts, and TLS session
// tickets that outlive a CA.
func (l *Login) ServeDevice(w http.ResponseWriter, r *http.Request) {
	l.serve(w, r, l.cfg.Views.Load(), (*visit).dispatchDevice)
}

func (v *visit) dispatchDevice() error {
	switch r := v.HTTP; {
	case r.Method != http.MethodGet && r.Method != http.MethodHead:
		return v.onlyGet()
	case r.URL.Path == PathDevice:
		return v.checkDevice()
	case r.URL.Path == "/":
		v.testDevice()
	default:
		return web.Failure{Kind: fault.NotFound, Title: "This page does not exist"}
	}
	return nil
}

// checkDevice verifies the device certificate for a sign-in, and redirects to the sign-in host with the
// result.
func (v *visit) checkDevice() error {
	var q deviceQuestion
	b, err := v.boxes(v.View)
	if err != nil {
		return err
	}

	err = b.openJSON(sealedDevice, "", v.HTTP.URL.Query().Get("request"), &q)
	if err != nil || v.cfg.Now().Unix() > q.Expires {
		return cannotFinish(err)
	}

	result := v.shownDevice()
	result.Expires = v.cfg.Now().Add(resultLife).Unix()
	sealed, err := b.sealJSON(sealedDevice, q.Attempt, result)
	if err != nil {
		return err
	}

	v.Port = q.Port
	v.Redirect("sign_in", v.SignInURL(pathDeviceShown, url.Values{"state": {q.Attempt}, "result": {sealed}}))
	return nil
}

// shownDevice verifies the connection's client certificate. It ignores all request headers.
func (v *visit) shownDevice() deviceResult {
	none := func(p deviceProblem, why error) deviceResult {
		return deviceResult{Problem: p, Reason: fmt.Sprintf("%.400s", why)}
	}
	if v.HTTP.TLS == nil || len(v.HTTP.TLS.PeerCertificates) == 0 {
		return none(noCertificate, errors.New("the browser showed no certificate"))
	}

	now := v.cfg.Now()
	d, err := v.View.Config.DeviceOf(v.HTTP.TLS.PeerCertificates[0], now)
	if err != nil {
		return none(badCertificate, err)
	}

	if v.View.Keyring.RevocationOf(&identity.Identity{Device: d}, "", v.View.Revision) != nil {
		return none(deviceRevoked, fmt.Errorf("%s is blocked", d.Name()))
	}
	switch err := v.View.AdmitsDevice(d, now); {
	case fault.Is(err, fault.Unavailable):
		return none(cannotCheck, err)
	case err != nil:
		return none(deviceRevoked, err)
	}
	return deviceResult{Device: d}
}

// testDevice displays the result of a device check, to help administrators set up devices. It signs no one
// in.
func (v *visit) testDevice() {
	r := v.shownDevice()
	if d := r.Device; d != nil {
		page.Message{Title: "This is a managed device", Text: []string{"Its name is " + d.Name() + ". Its " +
			"certificate has the serial number " + d.Serial + ", and is valid until " +
			page.Time(d.Until, d.Until.UTC().Format("2 Jan 2006")) + "."}}.Write(v.Writer, http.StatusOK, "device")
		return
	}
	title, text := r.Problem.explain()
	page.Message{Title: title, Text: []string{text, "For the administrator: " + r.Reason + "."}}.
		Write(v.Writer, http.StatusForbidden, "device")
}
