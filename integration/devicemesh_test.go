package integration_test

import (
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"fmt"
	"html"
	"io"
	"net/http"
	"net/url"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/mdm"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// deviceMesh is a mesh with the device authorities "laptops" and "phones". nodetest.EchoHost has these
// paths:
//
//	/whoami   open to every user
//	/managed  requires a laptop
//	/both     requires a laptop and recent MFA
//	/mcp      an MCP server that requires a laptop
type deviceMesh struct {
	*nodetest.Mesh
	t               *testing.T
	home            *nodetest.Region // the region that device_url points to
	laptops, phones *mdm.CA
	app             string
}

func startDeviceMesh(t *testing.T, regions ...string) *deviceMesh {
	t.Helper()
	m := &deviceMesh{Mesh: nodetest.StartWithDevices(t, regions...), t: t, laptops: newMDM(t, "Laptops"),
		phones: newMDM(t, "Phones")}
	m.home = m.In(regions[0])
	m.app = m.Serve(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		fmt.Fprintf(w, `{"jsonrpc":"2.0","id":1,"result":{"served":%q}}`, r.URL.RequestURI())
	})).URL
	m.trust(m.laptops, "")
	return m
}

func newMDM(t *testing.T, name string) *mdm.CA {
	t.Helper()
	ca, err := mdm.New(name)
	if err != nil {
		t.Fatal(err)
	}
	return ca
}

// trust applies the mesh's configuration, with the given CA and extra YAML fields for the device authority
// "laptops".
func (m *deviceMesh) trust(laptops *mdm.CA, fields string) {
	m.t.Helper()
	config := m.home.DeviceSettings() + fmt.Sprintf("---\n{kind: DeviceAuthority, name: laptops, ca: %q, %s}\n"+
		"---\n{kind: DeviceAuthority, name: phones, ca: %q}\n", laptops.PEM(), fields, m.phones.PEM())
	for name, more := range map[string]string{
		"managed": "allow: [{authenticated: true, devices: [laptops]}]",
		"both":    "allow: [{authenticated: true, devices: [laptops], mfa: 1h}]",
		"mcp": "allow: [{authenticated: true, devices: [laptops]}], " +
			"mcp: {redirect_uris: ['https://agent.example/callback']}",
	} {
		config += fmt.Sprintf("---\n{kind: Route, name: %s, hosts: [%s], path: /%[1]s, identity_providers: [dev], "+
			"upstreams: [{url: %[3]q, ca: %[4]q}], %[5]s}\n", name, nodetest.EchoHost, m.app, m.CertPEM(), more)
	}
	m.Apply(config)
}

func (m *deviceMesh) issue(ca *mdm.CA, name string, change ...func(*x509.Certificate)) *tls.Certificate {
	m.t.Helper()
	template := x509.Certificate{Subject: pkix.Name{CommonName: name}}
	for _, f := range change {
		f(&template)
	}
	c, err := ca.Issue(template)
	if err != nil {
		m.t.Fatal(err)
	}
	return &c
}

// computer is Ana's browser. It presents its device certificate to every server that requests one.
type computer struct {
	*dev.Browser
	mesh    *deviceMesh
	prompts atomic.Int32 // how many times a server has requested a client certificate
	stopAt  string       // if set, redirects to URLs that contain this text are not followed
}

func (m *deviceMesh) computer(certificate *tls.Certificate) *computer {
	c := &computer{Browser: m.Browser(), mesh: m}
	config := c.Client.Transport.(*http.Transport).TLSClientConfig
	config.ClientSessionCache = tls.NewLRUClientSessionCache(8)
	config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		c.prompts.Add(1)
		if certificate == nil {
			return &tls.Certificate{}, nil
		}
		return certificate, nil
	}

	rules := c.Client.CheckRedirect
	c.Client.CheckRedirect = func(r *http.Request, via []*http.Request) error {
		if c.stopAt != "" && strings.Contains(r.URL.String(), c.stopAt) {
			return http.ErrUseLastResponse
		}
		return rules(r, via)
	}
	return c
}

// loadedPage is an HTTP response with the text of its body.
type loadedPage struct {
	*http.Response
	text string
}

// open visits a URL, and signs Ana in if necessary. It retries while the node is not yet able to respond.
func (c *computer) open(address string) (page loadedPage) {
	c.mesh.t.Helper()
	c.mesh.Eventually("an answer from "+address, func() bool {
		const user = "ana@example.com"
		resp, err := c.SignIn(c.mesh.t.Context(), address, user, c.mesh.Password(user))
		if err != nil {
			c.mesh.t.Logf("sign-in attempt failed, retrying: %v", err)
			return false
		}
		page = readPage(resp)
		return resp.StatusCode < http.StatusInternalServerError
	})
	return page
}

func readPage(resp *http.Response) loadedPage {
	text, _ := io.ReadAll(resp.Body) // cannot fail, because the body is already in memory
	resp.Body = io.NopCloser(strings.NewReader(string(text)))
	_, words, _ := strings.Cut(string(text), "</style>")
	if words == "" {
		words = string(text)
	}
	return loadedPage{resp, html.UnescapeString(words)}
}

func (c *computer) visit(path string) loadedPage {
	c.mesh.t.Helper()
	return c.open(c.mesh.home.URL(nodetest.EchoHost, path))
}

var confirmLink = regexp.MustCompile(`href="([^"]*)">Verify your identity`)

// confirm follows the "Verify your identity" link on a step-up page.
func (c *computer) confirm(page loadedPage) loadedPage {
	c.mesh.t.Helper()
	link := confirmLink.FindStringSubmatch(page.text)
	if link == nil {
		c.mesh.t.Fatalf("the page (%s at %s) has no \"Verify your identity\" link: %s",
			page.Status, page.Request.URL, page.text)
	}
	to, err := page.Request.URL.Parse(link[1])
	if err != nil {
		c.mesh.t.Fatal(err)
	}
	return c.open(to.String())
}

// followUntil visits address, and returns the first redirect target that contains text, without following
// it.
func (c *computer) followUntil(text, address string) string {
	c.mesh.t.Helper()
	c.stopAt = text
	defer func() { c.stopAt = "" }()
	page := c.open(address)
	to, err := page.Location()
	if err != nil {
		c.mesh.t.Fatalf("%s does not redirect to a URL that contains %q; got %s: %s", address, text, page.Status, page.text)
	}
	return to.String()
}

// submit submits the only form on a page. It does not follow a redirect that delivers a code to a client
// program.
func (c *computer) submit(page loadedPage, fields map[string]string) (answer loadedPage, sent dev.Form) {
	c.mesh.t.Helper()
	forms, err := dev.Forms(page.Response)
	if err != nil || len(forms) != 1 {
		c.mesh.t.Fatalf("the page %s has %d forms, want exactly one (error: %v): %s",
			page.Request.URL, len(forms), err, page.text)
	}

	c.stopAt = "code="
	defer func() { c.stopAt = "" }()
	c.mesh.Eventually("the form is submitted without a server error", func() bool {
		resp, err := c.Submit(c.mesh.t.Context(), page.Response, forms[0], fields)
		if err != nil {
			return false
		}
		answer = readPage(resp)
		return resp.StatusCode < http.StatusInternalServerError
	})
	return answer, forms[0]
}

func (m *deviceMesh) wantPage(what string, page loadedPage, status int, text string) {
	m.t.Helper()
	if page.StatusCode != status || !strings.Contains(page.text, text) {
		m.t.Errorf("%s: want %d with %q, got %s at %s: %s", what, status, text, page.Status, page.Request.URL.Path,
			page.text)
	}
}

// post sends a form as a CLI would, and decodes the JSON response if its status is 200.
func (m *deviceMesh) post(host, path string, form url.Values, into *map[string]string) (status int) {
	m.t.Helper()
	program := &mcpClient{t: m.t, mesh: m.Mesh}
	resp, text := program.send(m.Browser().Client, http.MethodPost, m.home.URL(host, path), form.Encode(),
		"Content-Type", "application/x-www-form-urlencoded")
	if resp.StatusCode == http.StatusOK {
		if err := json.Unmarshal([]byte(text), into); err != nil {
			m.t.Fatalf("decode the response %q: %v", text, err)
		}
	}
	return resp.StatusCode
}
