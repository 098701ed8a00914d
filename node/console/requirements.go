package console

import (
	"crypto/tls"
	"crypto/x509"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/internal/adminsession"
)

// unmet is a sign-in that does not meet console.mfa, console.acr or console.devices.
type unmet struct {
	title, advice string // for the user
	stepUp        bool   // a new authentication at the provider could help
	err           error  // for the audit log
}

func (u *unmet) Error() string { return u.err.Error() }
func (u *unmet) Unwrap() error { return u.err }

// wantedAuthentication is what the provider is asked for.
func (v *visit) wantedAuthentication() identity.StepUp {
	console := v.view.Config.Settings.Console
	return identity.StepUp{MFA: console.MFA != 0, ACR: console.ACR}
}

// checkAuthentication compares what the provider has signed with console.mfa and console.acr. The browser can
// change the request to the provider, so the request proves nothing.
func (v *visit) checkAuthentication(who identity.Identity) error {
	console := v.view.Config.Settings.Console
	refuse := func(advice string, err error) error {
		return &unmet{title: "This sign-in does not meet the requirements", advice: who.Provider() + " " + advice,
			stepUp: true, err: err}
	}

	if console.MFA != 0 && !who.HasMFA() {
		return refuse("did not confirm that you completed MFA. You may need to set up MFA in your account there "+
			"first.", fault.New(fault.Denied, "console.mfa: the provider's amr is %.200q", who.AMR))
	}

	// A session ends when its MFA is too old, so ask for a new one unless a useful amount of time is left.
	limit, age := time.Duration(console.MFA), v.cfg.Now().Sub(who.AuthTime)
	if limit != 0 && (age > limit-min(limit, adminsession.MaxLife)/2 || age < -keyring.Skew) {
		return refuse("did not confirm that you have just signed in. Sign out there, then try again.",
			fault.New(fault.Denied, "console.mfa: the provider's auth_time is missing or not recent"))
	}

	if len(console.ACR) > 0 && len(v.acceptedClasses(who)) == 0 {
		return refuse("did not confirm that you used the sign-in method that administrators need, such as a "+
			"passkey. You may need to set that up in your account there first.",
			fault.New(fault.Denied, "console.acr: the provider has signed %q", who.ACR))
	}
	return nil
}

// acceptedClasses returns the user's authentication classes that console.acr lists.
func (v *visit) acceptedClasses(who identity.Identity) []string {
	return slices.DeleteFunc(slices.Clone(who.ACR), func(class string) bool {
		return !slices.Contains(v.view.Config.Settings.Console.ACR, class)
	})
}

// requiredDevice verifies the client certificate of this connection against console.devices. It returns nil
// if no device is required. The TLS handshake ended on this node, so no header and no proxy is involved.
func (v *visit) requiredDevice() (*identity.Device, error) {
	authorities := v.view.Config.Settings.Console.Devices
	if len(authorities) == 0 {
		return nil, nil
	}

	refuse := func(title, advice string, why error) (*identity.Device, error) {
		return nil, &unmet{title: title, advice: advice, err: fault.New(fault.Denied, "console.devices: %w", why)}
	}
	const restart = " Your browser remembers which certificate you chose. To choose again, restart the browser."

	if v.r.TLS == nil || len(v.r.TLS.PeerCertificates) == 0 {
		return refuse("This is not a managed device", "Administrators must use a computer that is managed by "+
			"their organization."+restart, fault.New(fault.Denied, "the browser presented no certificate"))
	}

	d, err := v.view.Config.DeviceOf(v.r.TLS.PeerCertificates[0], v.cfg.Now())
	if err == nil && !slices.Contains(authorities, d.Authority) {
		err = fault.New(fault.Denied, "%s does not belong to %q", d.Name(), authorities)
	}
	if err != nil {
		return refuse("Your device certificate is not valid", "It has expired, or is not accepted for "+
			"administrators."+restart, err)
	}

	err = v.view.AdmitsDevice(d, v.cfg.Now())
	if v.view.Keyring.RevocationOf(&identity.Identity{Device: d}, "", v.view.Revision) != nil {
		err = fault.New(fault.Denied, "%s is blocked", d.Name())
	}
	switch {
	case fault.Is(err, fault.Unavailable):
		return refuse("Your device cannot be checked at the moment", "The device revocation list is out of "+
			"date. Try again later.", err)
	case err != nil:
		return refuse("This device is blocked", "Its certificate was revoked, or an administrator has "+
			"blocked it.", err)
	}
	return d, nil
}

// tlsConfig asks clients for a certificate while console.devices is set. The handshake only proves possession
// of the key. requiredDevice verifies the certificate, because a page can explain a problem and an alert
// cannot.
func (c *Console) tlsConfig() *tls.Config {
	base := &tls.Config{MinVersion: tls.VersionTLS12, GetCertificate: c.cfg.Certificate,
		NextProtos: []string{"h2", "http/1.1"}}

	config := base.Clone()
	config.GetConfigForClient = func(*tls.ClientHelloInfo) (*tls.Config, error) {
		view := c.cfg.Views.Load()
		if view == nil || view.Config.Settings == nil || len(view.Config.Settings.Console.Devices) == 0 {
			return nil, nil
		}

		asking := base.Clone()
		asking.SessionTicketsDisabled = true // resumption would skip the proof of the key
		asking.ClientAuth, asking.ClientCAs = tls.RequestClientCert, x509.NewCertPool()
		for _, ca := range view.Config.DeviceCAs {
			if slices.Contains(view.Config.Settings.Console.Devices, ca.Authority.Name) {
				asking.ClientCAs.AddCert(ca.Certificate)
			}
		}
		return asking, nil
	}
	return config
}
