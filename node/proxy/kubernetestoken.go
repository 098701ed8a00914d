package proxy

import (
	"errors"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/internal/text/pemtext"
	"github.com/iapmesh/iapmesh/internal/text/usertext"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/node/resource"
)

// KubernetesToken describes a token file that Kubernetes rotates, and the only API server that may receive
// the token. It is configured in node.yaml so that authors of routes cannot have the token sent elsewhere.
type KubernetesToken struct {
	Name      string `yaml:"name"`       // referenced by a route's kubernetes.proxy_token
	URL       string `yaml:"url"`        // https://HOST or https://HOST:PORT
	CAFile    string `yaml:"ca_file"`    // PEM; read when the proxy starts
	TokenFile string `yaml:"token_file"` // read for each request
}

// Validate returns all problems in t, with field as the prefix of their field paths. It does not read any
// files.
func (t KubernetesToken) Validate(field string) error {
	errs := []error{fault.About(names.Valid(field+".name", t.Name), diag.Field.Ref(field+".name"))}
	at, err := url.Parse(t.URL)
	if err != nil || at.Hostname() == "" || upstreamName(t.URL) != "https://"+at.Host {
		errs = append(errs, diag.FieldError(field+".url", ": expected https://HOST or https://HOST:PORT"))
	}
	if t.CAFile == "" || t.TokenFile == "" {
		errs = append(errs, diag.FieldError(field, ": ca_file and token_file are required"))
	}
	return errors.Join(errs...)
}

// Check returns an error if the CA file or the token file is unusable on this machine.
func (t KubernetesToken) Check() error {
	_, caErr := t.readCA()
	_, tokenErr := t.readToken()
	return errors.Join(caErr, tokenErr)
}

func (t KubernetesToken) readCA() (string, error) {
	ca, err := pemtext.ReadFile(t.CAFile)
	if err == nil {
		_, err = pemtext.Pool(ca)
	}
	if err != nil {
		return "", diag.FieldError("kubernetes_tokens", ": ca_file of %s: %w", t.Name, err)
	}
	return string(ca), nil
}

func (t KubernetesToken) readToken() (string, error) {
	token, err := readAtMost(t.TokenFile, maxTokenFile)
	if token = strings.TrimSpace(token); err == nil && !resource.FitsHeader(token) {
		err = errors.New("it is empty, or has more than one line")
	}
	if err != nil {
		return "", diag.FieldError("kubernetes_tokens", ": token_file of %s: %w", t.Name, err)
	}
	return token, nil
}

// boundToken is a KubernetesToken with the content of its CAFile.
type boundToken struct {
	KubernetesToken
	ca string
}

// boundTokens is the list of a proxy's Kubernetes tokens.
type boundTokens []boundToken

const maxTokenFile = 16 << 10 // bytes

func bindTokens(tokens []KubernetesToken) (boundTokens, error) {
	var bound boundTokens
	for _, t := range tokens {
		ca, err := t.readCA()
		if err != nil {
			return nil, err
		}
		bound = append(bound, boundToken{t, ca})
	}
	return bound, nil
}

func readAtMost(path string, limit int) (string, error) {
	f, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer f.Close()
	data, err := usertext.Read(path, f, limit)
	return string(data), err
}

func (b boundTokens) named(name string) *boundToken {
	at := slices.IndexFunc(b, func(t boundToken) bool { return t.Name == name })
	if at < 0 {
		return nil
	}
	return &b[at]
}

// connectToCluster implements protocolKind.connect. If the route uses one of the proxy's tokens, only
// node.yaml determines which CA to trust.
func connectToCluster(p *Proxy, r *resource.Route, c *upstream.Config) {
	c.Credential = r.Kubernetes.ProxyToken
	if t := p.tokens.named(c.Credential); t != nil {
		c.CA, c.ServerName = t.ca, ""
	}
}

// authorize implements upstream.Pool.Authorize. A request without impersonation, such as a health check, does
// not receive the token, because it would act as the service account itself.
func (b boundTokens) authorize(c upstream.Config, r *http.Request) (string, error) {
	t := b.named(c.Credential)
	switch {
	case t == nil:
		return "", fault.New(fault.Unavailable, "the node.yaml of this proxy has no token %s in kubernetes_tokens",
			c.Credential)
	case upstreamName(c.URL) != upstreamName(t.URL) || c.CA != t.ca || c.ServerName != "":
		return "", fault.New(fault.Unavailable, "the node.yaml of this proxy allows the token %s only for %s",
			t.Name, t.URL)
	case r.Header.Get(resource.ImpersonateUser) == "":
		return "", nil
	}
	token, err := t.readToken()
	if err != nil {
		return "", err
	}
	return "Bearer " + token, nil
}
