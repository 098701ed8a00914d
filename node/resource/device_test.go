package resource_test

import (
	"bytes"
	"crypto/ed25519"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"math/big"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/testkit/certtest"
)

// seededCertificate returns a self-signed certificate whose key depends only on the seed.
func seededCertificate(seed byte, serial int64, isCA bool) string {
	key := ed25519.NewKeyFromSeed(bytes.Repeat([]byte{seed}, ed25519.SeedSize))
	template := &x509.Certificate{SerialNumber: big.NewInt(serial), IsCA: isCA, BasicConstraintsValid: true,
		Subject: pkix.Name{CommonName: fmt.Sprint("mdm-", seed)}}
	return certtest.SelfSignedWithKey(template, key).PEM
}

func pemOf(kind string, der []byte) string {
	return string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}))
}

func deviceCA(seed byte) string { return seededCertificate(seed, 1, true) }

func authority(name, ca string, fields ...string) string {
	return fmt.Sprintf("--- {kind: DeviceAuthority, name: %s, ca: %q, %s}\n", name, ca, strings.Join(fields, ", "))
}

func twoAuthorities() string {
	return authority("laptops", deviceCA(1)) + authority("phones", deviceCA(2))
}

func deviceRoute(fields string) string {
	return "--- {kind: Route, name: app, hosts: [app.example.com], " + website + fields + "}\n"
}

func TestInvalidDeviceAuthorityIsRejected(t *testing.T) {
	t.Parallel()
	ca := deviceCA(1)
	laptops := func(ca string, fields ...string) string { return baseMeshYAML + authority("laptops", ca, fields...) }
	at := func(url string) string { return strings.Replace(laptops(ca), "https://device.example.com", url, 1) }

	for name, tc := range map[string]struct{ text, want string }{
		"one CA":             {laptops(ca), ""},
		"all fields":         {laptops(ca+deviceCA(2), "id: san_uri", "crl_url: http://pki.example.com/a.crl"), ""},
		"a renewed CA":       {laptops(ca + seededCertificate(1, 2, true)), ""},
		"no CA":              {baseMeshYAML + "--- {kind: DeviceAuthority, name: laptops}", "ca: is required"},
		"a path":             {laptops("/etc/mdm/ca.pem"), "ca: "},
		"a leaf":             {laptops(seededCertificate(1, 1, false)), `ca: "CN=mdm-1" is not a CA`},
		"a private key":      {laptops(ca + pemOf("PRIVATE KEY", []byte("secret"))), "PRIVATE KEY"},
		"no certificate":     {laptops(pemOf("CERTIFICATE", []byte("x"))), "ca: certificate 1: "},
		"one is cut off":     {laptops(ca + deviceCA(2)[:100]), "only 1 of its 2 certificates can be read"},
		"too many CAs":       {laptops(strings.Repeat(ca, 9)), "too many certificates (9; the limit is 8)"},
		"an unknown id":      {laptops(ca, "id: cn"), "id"},
		"a list by LDAP":     {laptops(ca, "crl_url: ldap://pki.example.com/a"), "crl_url: expected an http"},
		"a list with a user": {laptops(ca, "crl_url: 'http://a:secret@pki.example.com/'"), "crl_url: expected an http"},
		"too many lists": {laptops(ca, "crl_url: ["+strings.Repeat("http://a.example.com/a, ", 9)+"]"),
			"too many URLs (9;"},
		"one CA in two authorities": {laptops(ca) + authority("phones", seededCertificate(1, 2, true)),
			`DeviceAuthority/phones: ca: DeviceAuthority/laptops also has "CN=mdm-1"`},
		"an unknown name in a rule": {laptops(ca) + deviceRoute("identity_providers: [okta], "+
			"allow: [{authenticated: true, devices: laptop}]"), `no DeviceAuthority "laptop": did you mean "laptops"?`},
		"no device_url":                {at(""), "add device_url to Settings"},
		"device_url with a path":       {at("https://device.example.com/x"), "must have the form"},
		"device_url without TLS":       {at("http://device.example.com"), "must have the form"},
		"device_url with a wildcard":   {at("https://*.example.com"), "must have the form"},
		"device_url where users go":    {at("https://a.example.com"), "users sign in at this address"},
		"device_url with another port": {at("https://a.example.com:8443"), ""},
		"a route at device_url":        {at("https://app.example.com") + deviceRoute(signedIn), "is reserved for device_url"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			_, got, said := applyAfter(nil, tc.text)
			if (got == refused) != (tc.want != "") || !strings.Contains(said, tc.want) ||
				strings.Contains(said, "secret") {
				t.Errorf("apply result = %s with %q, want the refusal %q (empty means accepted) and no secret in the text",
					got, said, tc.want)
			}
		})
	}
}

func TestDeviceCAOfMatchesAuthorityNameAndKey(t *testing.T) {
	t.Parallel()
	before, _, _ := applyAfter(nil, baseMeshYAML+authority("laptops", deviceCA(1)))
	d := &identity.Device{Authority: "laptops", CA: before.DeviceCAs[0].Fingerprint}

	for name, tc := range map[string]struct {
		authorities string
		want        bool
	}{
		"renewed with its key": {authority("laptops", deviceCA(2)+seededCertificate(1, 2, true)), true},
		"another key":          {authority("laptops", deviceCA(2)), false},
		"another name":         {authority("phones", deviceCA(1)), false},
	} {
		after, _, _ := applyAfter(nil, baseMeshYAML+tc.authorities)
		if got := after.DeviceCAOf(d) != nil; got != tc.want {
			t.Errorf("%s: DeviceCAOf found a CA = %t, want %t", name, got, tc.want)
		}
	}
}

func TestUnsatisfiableRulesCauseWarnings(t *testing.T) {
	t.Parallel()
	const github = "--- {kind: IdentityProvider, name: hub, preset: github, oidc: {client_id: c, " +
		"client_secret: {secret: s}}}\n"
	const dex = "--- {kind: IdentityProvider, name: dex, preset: dex, oidc: {client_id: c, issuer: 'https://d.example'}}\n"

	for rule, want := range map[string]string{
		`{groups: [okta/eng], acr: phr, devices: laptops}`: "",
		`{groups: [hub/acme], devices: laptops}`:           "",
		`{groups: [hub/acme], acr: phr}`:                   "allow[0].acr: it matches no user of hub",
		`{groups: [dex/eng], mfa: 1h}`:                     "allow[0].mfa: it matches no user of dex",
		`{services: [ci], devices: laptops}`:               "allow[0]: it matches no Service",
		`{groups: [okta/eng, service/builds], acr: phr}`:   "allow[0]: it matches no Service",
	} {
		_, got, said := applyAfter(nil, baseMeshYAML+github+dex+twoAuthorities()+
			deviceRoute("identity_providers: [okta, hub, dex], allow: ["+rule+"]"))
		if got == refused || (got == silent) != (want == "") || !strings.Contains(said, want) {
			t.Errorf("rule %s: apply result = %s with %q, want the warning %q (empty means none)", rule, got, said, want)
		}
	}
}

func TestAnyoneRuleRequiringDeviceIsNotReportedAsPublicAccess(t *testing.T) {
	t.Parallel()
	config, _, said := applyAfter(nil, baseMeshYAML+twoAuthorities()+
		deviceRoute("allow: [{anyone: true, devices: laptops}, {anyone: true, acr: phr}, {groups: [okta/eng]}]"))
	if got := config.Widenings(nil); len(got) > 0 || len(config.MissingProviders()) != 1 {
		t.Errorf("widenings = %q (apply said %q), want none, and one route that lacks a provider", got, said)
	}
}
