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
	"github.com/iapmesh/iapmesh/node/login/internal/web"
	"github.com/iapmesh/iapmesh/node/page"
	"github.com/iapmesh/iapmesh/node/session"
	"github.com/iapmesh/iapmesh/policy"
)

// A browser shows the certificate of its device before it goes to the provider (docs/decisions/0092):
//
//	auth.example.com     /.iapmesh/sign_in          sets the cookie of an attempt, 302 →
//	device.example.com   /.iapmesh/device           asks for a certificate, 302 with the sealed result →
//	auth.example.com     /.iapmesh/sign_in/device   puts the device into the attempt for the provider, 302 →
//
// The result opens only with the cookie of its attempt. So whoever follows somebody else's link lends them
// nothing. Each sign-in has a check of its own: no cookie makes a new session one of a device.

const (
	// PathDevice is where Settings.device_url asks for the certificate.
	PathDevice = Prefix + "device"

	pathDeviceShown = web.PathSignIn + "/device"

	// deviceCookie says that this browser has shown a device, and is to be asked at its next sign-in, too. It
	// proves nothing.
	deviceCookie = session.CookiePrefix + "device"

	resultLife = time.Minute
)

// deviceQuestion is what the sign-in host sends to device_url.
type deviceQuestion struct {
	Attempt string `json:"a"`
	Port    string `json:"p,omitempty"` // of the sign-in host, as in web.Request
	Expires int64  `json:"e"`
}

// deviceResult is the answer. It has a device, or says why not.
type deviceResult struct {
	Device  *identity.Device `json:"d,omitempty"`
	Problem deviceProblem    `json:"p,omitempty"`
	Reason  string           `json:"r,omitempty"` // for the record
	Expires int64            `json:"e"`
}

// deviceProblem is why a check has found no device.
type deviceProblem string

const (
	noCertificate  deviceProblem = "none"
	badCertificate deviceProblem = "refused"
	otherAuthority deviceProblem = "other_authority"
	deviceRevoked  deviceProblem = "revoked"
	cannotCheck    deviceProblem = "unavailable"
	notForPrograms deviceProblem = "not_for_this_program"
)

// words are what the user reads.
func (p deviceProblem) words() (title, text string) {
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
			"login there, with release 0.4 or later and without --no-browser."
	case badCertificate:
	}
	return "Your device certificate is not valid", "It has expired, or this organization does not " +
		"accept it as a device certificate." + restart
}

// takesDevice reports whether a sign-in that leads to t may have a device. One for a command line that may be
// on another computer may not.
func (v *visit) takesDevice(t web.Target) bool {
	if t.Host != v.Settings.SignInHost || t.Path() != PathCommandLine {
		return true
	}
	_, rest, _ := strings.Cut(t.URI, "?")
	query, _ := url.ParseQuery(rest) // what is missing makes the program one without a device
	p, err := programOf(query)
	return err == nil && p.readsForm
}

// wantsDevice reports whether a new sign-in is to begin with the check of the device.
func (v *visit) wantsDevice(asked request) bool {
	if len(v.View.Config.DeviceCAs) == 0 || !v.takesDevice(asked.target()) {
		return false
	}
	if len(asked.stepUp().Devices) > 0 || cookieValue(v.HTTP, deviceCookie) != "" {
		return true
	}
	route := asked.target().Match(v.View)
	if name, ok := strings.CutPrefix(asked.target().Path(), web.PathConsent); ok && route == nil {
		route = v.View.Config.Route(name)
	}
	return route != nil && requiresDevice(v.View.Config.Policy, route.Name, asked.target().Path())
}

// requiresDevice reports whether nobody can open a path without a managed device. It only saves the user a
// step-up, so it can ignore other spellings of the path.
func requiresDevice(set *policy.Set, route, path string) bool {
	return set.Demands(route).OnlyDevices ||
		slices.ContainsFunc(set.Requirements(route), func(req policy.Requirement) bool {
			return len(req.Devices) > 0 && strings.HasPrefix(path+"/", req.Under+"/")
		})
}

// toDevice sends the browser to device_url, on its way to a provider.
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
	// If device_url cannot be reached, the user's next try must not lead there again.
	v.clearCookie(deviceCookie)
	v.Redirect("sign_in", v.Settings.DeviceURL+PathDevice+"?"+url.Values{"request": {question}}.Encode())
	return nil
}

// deviceShown serves pathDeviceShown.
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
	if err != nil { // no page under this address: the user could be asked to copy it
		v.Redirect("sign_in", v.SignInURL(pathDeviceShown, nil))
		return nil
	}
	v.Aim, v.Provider = a.Request.target(), a.Provider
	if d := result.Device; d != nil {
		v.setCookie(deviceCookie, "1", accountLife)
		if wanted := a.Request.stepUp().Devices; len(wanted) > 0 && !slices.Contains(wanted, d.Authority) {
			result = deviceResult{Problem: otherAuthority, Reason: fmt.Sprintf("%s is not of %q", d.Name(), wanted)}
		}
	}
	if result.Device == nil && len(a.Request.stepUp().Devices) > 0 {
		return v.deviceFellShort(a.Request, result)
	}
	a.Request.Device = result.Device
	return v.toProvider(b, a.Provider, a.Request, a.Choose)
}

// takeResult opens the result of a check, and takes the attempt that has asked for it. The result is used up
// also if this browser does not have that.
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
	if r.Device != nil { // only those who have a device can fill the set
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

func (v *visit) deviceFellShort(asked request, r deviceResult) error {
	title, text := r.Problem.words()
	return v.stepUpFailed(asked, title, text, fault.New(fault.Denied, "device: %s", r.Reason))
}

// misdirected answers a check that has come to the port for users. With 421, a browser that has reused a
// connection to another host opens a new one (RFC 9110 §15.5.20).
func (v *visit) misdirected() error {
	return web.Failure{Status: http.StatusMisdirectedRequest, Title: "Your device cannot be checked",
		Text: "For the administrator: device_url points to the HTTPS listener. It must point to the proxies' " +
			"listen.device, with TCP passthrough.",
		Err: errors.New("device: device_url leads to listen.proxy, not to listen.device")}
}

// ServeDevice serves the listener that asks for certificates. The caller must have made r.TLS itself, by a
// handshake in which the client has proved its key.
//
// A dedicated listener without TLS resumption avoids prompts on other hosts and tickets that outlive a CA.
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

// checkDevice answers the question of the sign-in host.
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

// shownDevice verifies the certificate of the connection. It looks at no header.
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

// testDevice shows what a check would find, to those who set up devices. It signs nobody in.
func (v *visit) testDevice() {
	r := v.shownDevice()
	if d := r.Device; d != nil {
		page.Message{Title: "This is a managed device", Text: []string{"Its name is " + d.Name() + ". Its " +
			"certificate has the serial number " + d.Serial + ", and is valid until " +
			page.Time(d.Until, d.Until.UTC().Format("2 Jan 2006")) + "."}}.Write(v.Writer, http.StatusOK, "device")
		return
	}
	title, text := r.Problem.words()
	page.Message{Title: title, Text: []string{text, "For the administrator: " + r.Reason + "."}}.
		Write(v.Writer, http.StatusForbidden, "device")
}
