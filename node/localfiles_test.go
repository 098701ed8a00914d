package node_test

import (
	"encoding/base64"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/spiffebundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/checks/expiry"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// mayHoldCertificates matches the names of fields that could hold certificates, and so must be covered by
// the expiry test.
var mayHoldCertificates = regexp.MustCompile(
	`(^|_)(cas?|certs?|certificates?|pem|x509|bundle|chain|roots?|anchors?|metadata|keys|jwks)($|_)`)

// walkFields calls visit for each string and secret field below v, allocating pointers and slices on the
// way. It restores v before it returns.
func walkFields(v reflect.Value, path string, visit func(path string, field reflect.Value)) {
	was := reflect.ValueOf(v.Interface())
	defer v.Set(was)

	switch v.Kind() {
	case reflect.String:
		visit(path, v)
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		walkFields(v.Elem(), path, visit)
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		walkFields(v.Index(0), path+"[0]", visit)
	case reflect.Map:
		walkFields(reflect.New(v.Type().Elem()).Elem(), path, visit)
	case reflect.Struct:
		if v.Type() == reflect.TypeFor[resource.SecretRef]() || v.Type() == reflect.TypeFor[node.Credential]() {
			visit(path, v)
			return
		}
		for i := range v.NumField() {
			if field := v.Type().Field(i); field.IsExported() {
				name, _, _ := strings.Cut(field.Tag.Get("yaml"), ",")
				walkFields(v.Field(i), strings.TrimPrefix(path+"."+name, "."), visit)
			}
		}
	}
}

// isCertificateField reports whether the last name in a field path suggests certificates.
func isCertificateField(path string) bool {
	name := strings.TrimSuffix(path[strings.LastIndex(path, ".")+1:], "[0]")
	return mayHoldCertificates.MatchString(name)
}

// Every field of node.yaml or of a resource whose name suggests certificates must produce a warning when it
// holds an expiring certificate, or be listed here with the reason why not.
func TestEveryCertificateFieldWarnsOfExpiry(t *testing.T) {
	t.Parallel()
	exempt := map[string]string{
		"IdentityProvider saml.metadata_url":    "nodes fetch the metadata again",
		"Route mcp.metadata_hosts[0]":           "host names",
		"Route upstreams[0].client_certificate": "in a secret: see TestExpiringDeviceCAAndClientCertificateCauseWarnings",
		"Settings certificates[0]":              "in a secret: see TestExpiredCertificateDoesNotBlockUnrelatedChanges",
		"Service tokens[0].keys_url":            "proxies fetch the keys again",
	}
	c := certtest.New("old", 365*certtest.Day, certtest.Day)
	file := filepath.Join(t.TempDir(), "old.crt")
	must.Do(t, os.WriteFile(file, []byte(c.PEM), 0o600))

	checked := 0
	check := func(owner, path string, field reflect.Value, value string, warnings func() []string) {
		if !isCertificateField(path) {
			return
		}
		if exempt[owner+" "+path] != "" {
			delete(exempt, owner+" "+path)
			return
		}
		if field.Kind() == reflect.String {
			field.SetString(value)
		}

		checked++
		got := warnings()
		if !slices.ContainsFunc(got, func(text string) bool {
			return strings.Contains(text, path) && strings.Contains(text, `"old" expires at`)
		}) {
			t.Errorf("%s %s gets no warning: add it to Config.pemFiles or expiry's addResource. Got %q", owner, path, got)
		}
	}

	config := node.Config{Roles: []string{"control", "proxy", "aggregator"}, DataDir: t.TempDir()}
	walkFields(reflect.ValueOf(&config).Elem(), "", func(path string, field reflect.Value) {
		check("node.yaml", path, field, file, func() []string {
			_, expiring := config.Warnings(t.Context(), time.Now())
			return expiring
		})
	})

	otherFormats := map[string]string{"saml.metadata": samlMetadata(c), "tokens[0].keys": spiffeBundle(c)}
	for _, kind := range resource.Kinds() {
		spec := must.Get(resource.NewSpec(kind))
		walkFields(reflect.ValueOf(spec).Elem(), "", func(path string, field reflect.Value) {
			value := c.PEM
			if other := otherFormats[path]; other != "" {
				value = other
			}
			if service, ok := spec.(*resource.Service); ok && path == "tokens[0].keys" {
				service.Tokens[0].SPIFFE = "spiffe://example.org/app"
			}
			check(kind, path, field, value, func() []string { return finding.Texts(expiry.Review(time.Now(), spec)) })
		})
	}

	if checked == 0 || len(exempt) > 0 {
		t.Errorf("checked %d fields, with unused exemptions %v; want at least one field checked and no unused exemptions",
			checked, exempt)
	}
}

func samlMetadata(c certtest.Certificate) string {
	return fmt.Sprintf(`<EntityDescriptor xmlns="urn:oasis:names:tc:SAML:2.0:metadata" entityID="idp">
<IDPSSODescriptor><KeyDescriptor><KeyInfo><X509Data><X509Certificate>%s</X509Certificate></X509Data></KeyInfo>
</KeyDescriptor><SingleSignOnService Binding="urn:oasis:names:tc:SAML:2.0:bindings:HTTP-Redirect"
Location="https://idp.test"/></IDPSSODescriptor></EntityDescriptor>`, base64.StdEncoding.EncodeToString(c.Raw))
}

func spiffeBundle(c certtest.Certificate) string {
	bundle := spiffebundle.New(spiffeid.RequireTrustDomainFromString("example.org"))
	bundle.AddX509Authority(c.Certificate)
	return string(must.Get(bundle.Marshal()))
}
