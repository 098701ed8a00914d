// Package userclient signs a user in to the CLI through their browser, and obtains the tokens that programs
// use to access applications (docs/decisions/0036).
//
// The sign-in's key is never sent. It is stored in the system keyring or, if there is none, in a file that
// only the user can read. Each host receives its own secret, and a code is sent only to the host that issued
// it.
//
// Package node/signin/login implements the server side, and cmd/iapmesh implements the commands.
package userclient

import (
	"context"
	"crypto/rand"
	"crypto/subtle"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/zalando/go-keyring"
	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/wire/localhost"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/kubernetes"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/signin/offline"
)

const (
	maxAnswer  = 64 << 10 // maximum response size, in bytes
	confirmFor = 10 * time.Minute
	minLeft    = time.Minute // minimum remaining lifetime for reusing a cached token
	// extraTimeout limits the requests that the user's command does not depend on.
	extraTimeout = 3 * time.Second

	pathUser = login.Prefix + "user" // describes the caller, and so refuses a revoked token
)

// Client acts on behalf of the user whose sign-in is stored locally. Its methods return Unauthenticated if
// the user has to sign in, NotFound if a host does not support sign-in, and Unavailable if a retry may
// succeed.
type Client struct {
	Timeout time.Duration // timeout for each call; required
	// StepUp makes SignIn and SignInElsewhere request step-up authentication, such as "mfa". The error for a
	// denied request names the value to use.
	StepUp string
	// CheckTokens makes Token and KubernetesToken ask the host whether it still accepts a cached token. This
	// costs a request, but the program that presents a revoked token could not sign in again.
	CheckTokens bool
	// Progress receives a message when the client starts waiting for a leader, and when a sign-out leaves a
	// console session open. It may be nil.
	Progress io.Writer
	// OnNote is passed to tunnels; see tunnel.Tunnel. It may be nil.
	OnNote func(line string)
	// Transport sends the requests of SignInAdmin and other short calls, but not tunnels. If it is nil, they use
	// the system's CAs and proxy.
	Transport http.RoundTripper
}

// ParseHost parses "HOST", "HOST:PORT" or an https URL without a path, and returns the lowercase host and
// port.
func ParseHost(text string) (string, error) {
	u, err := url.Parse("https://" + strings.TrimPrefix(text, "https://"))
	if err != nil || u.Hostname() == "" || u.User != nil || strings.Trim(u.Path, "/") != "" || u.RawQuery != "" {
		return "", fault.New(fault.Invalid, "host %.100q: expected an application's host name, such as "+
			"billing.example.com", text)
	}
	return strings.ToLower(u.Host), nil
}

// callback holds what the sign-in host sends through the browser: a code, and the host at which to redeem it.
// For a sign-in with a device, it also holds a proof. An empty code means that the sign-in was refused.
type callback struct{ code, host, proof string }

// SignedIn describes a completed sign-in: the sign-in host, and where the sign-in's key is stored.
type SignedIn struct {
	Host, StoredIn string
	Expires        time.Time // when the login expires; zero if the proxy did not report it
}

// SignIn calls show with a URL, waits for the user to confirm at that URL in their browser, and stores the
// key of the browser's sign-in.
func (c Client) SignIn(ctx context.Context, host string, show func(address string)) (in SignedIn, err error) {
	if err := checkFormat(); err != nil {
		return in, err
	}

	verifier := oauth2.GenerateVerifier()
	from, err := listenForCode(ctx, func(query url.Values) {
		query.Set(login.ParamProof, "form")
		show(c.addressFor(host, verifier, query))
	})
	if err != nil {
		return in, err
	}
	return c.redeem(ctx, from, verifier)
}

// CheckName returns an error if no browser could sign in at host, because the name does not exist or the mesh
// has no such application. A host that is only unreachable is reported to Progress, because the browser
// may have another way there.
func (c Client) CheckName(ctx context.Context, host string) error {
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+host+login.PathCommandLine, http.NoBody)
	if err != nil {
		return fault.New(fault.Invalid, "ask %s: %w", host, err)
	}

	err = c.briefly().do(r, nil)
	lookup, _ := errors.AsType[*net.DNSError](err)
	if fault.Is(err, fault.NotFound) || lookup != nil && lookup.IsNotFound ||
		errors.As(err, new(x509.HostnameError)) {
		return err
	}
	if fault.Is(err, fault.Unavailable) && c.Progress != nil {
		fmt.Fprintf(c.Progress, "warning: %v\n", err)
	}
	return nil
}

// listenForCode waits until the browser delivers a code to a loopback port (RFC 8252 §7.3). It calls show
// with the query parameters that tell the server about that port.
func listenForCode(ctx context.Context, show func(url.Values)) (from callback, err error) {
	var lc net.ListenConfig
	listener, err := lc.Listen(ctx, "tcp4", "127.0.0.1:0")
	if err != nil {
		return from, fault.New(fault.Unavailable, "listen for the browser: %w", err)
	}

	_, port, _ := net.SplitHostPort(listener.Addr().String())
	state := rand.Text()
	arrived := make(chan callback, 1)
	server := &http.Server{ReadHeaderTimeout: 10 * time.Second, Handler: awaitBrowser(state, arrived)}
	go func() { _ = server.Serve(listener) }() // returns on Shutdown
	defer func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second)
		defer cancel()
		_ = server.Shutdown(ctx) // errors do not matter, because the browser has its response
	}()

	show(url.Values{"port": {port}, "state": {state}})
	select {
	case from = <-arrived:
		if from.code == "" {
			return from, fault.New(fault.Denied, "the sign-in was refused, and then cancelled in the browser")
		}
		return from, nil
	case <-ctx.Done():
		return from, ctx.Err()
	case <-time.After(confirmFor):
		return from, fault.New(fault.Unavailable, "the sign-in was not confirmed within %s: try again", confirmFor)
	}
}

// SignInElsewhere is like SignIn, but works with a browser on any computer. ask must show the URL to the
// user, and return the code displayed on that page.
func (c Client) SignInElsewhere(ctx context.Context, host string, ask func(address string) (string, error)) (
	in SignedIn, err error,
) {
	if err := checkFormat(); err != nil {
		return in, err
	}
	verifier := oauth2.GenerateVerifier()
	text, err := ask(c.addressFor(host, verifier, url.Values{}))
	if err != nil {
		return in, err
	}
	code, signInHost, _ := strings.Cut(strings.TrimSpace(text), "@")
	from, err := ParseHost(signInHost)
	if err != nil || code == "" {
		return in, fault.New(fault.Invalid, "the code does not match the one on the page: run the command "+
			"again, and copy the whole code")
	}
	return c.redeem(ctx, callback{code: code, host: from}, verifier)
}

// addressFor returns the URL at which the user confirms the sign-in.
func (c Client) addressFor(host, verifier string, query url.Values) string {
	if c.StepUp != "" {
		query.Set(identity.StepUpParameter, c.StepUp)
	}
	query.Set(offline.ParamStatement, "1")
	query.Set("challenge", oauth2.S256ChallengeFromVerifier(verifier))
	return "https://" + host + login.PathCommandLine + "?" + query.Encode()
}

// redeem exchanges a code for the key of the browser's sign-in, and stores it.
func (c Client) redeem(ctx context.Context, from callback, verifier string) (SignedIn, error) {
	code, sealedStatement, _ := strings.Cut(from.code, ".")
	form := url.Values{"code": {code}, "verifier": {verifier}, login.ParamProof: {from.proof},
		offline.ParamStatement: {sealedStatement}}
	var resp struct {
		login.CommandLineKey
		offline.Extras
		Expires time.Time `json:"expires"`
	}
	if err := c.post(ctx, from.host, login.PathCode, form, nil, &resp); err != nil {
		return SignedIn{}, err
	}

	in := signIn{Version: filesVersion, SignInHost: from.host, CommandLineKey: resp.CommandLineKey}
	// The browser may have handed out the same session again, whose cached tokens a proxy has refused. The
	// login works without these steps, so their errors must not discard it.
	_ = errors.Join(remove(tokensFile), remove(failureFile), remember(from.host))

	at, err := store(in)
	if err != nil {
		return SignedIn{}, err
	}
	return SignedIn{from.host, at, resp.Expires}, c.updateStatement(ctx, in, resp.Extras)
}

// awaitBrowser returns the handler for the browser's redirect. It checks the state parameter and delivers the
// code once.
func awaitBrowser(state string, arrived chan<- callback) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		query := r.URL.Query()
		host, err := ParseHost(query.Get("host"))
		granted := query.Get("code") != "" && err == nil
		refused := query.Get("code") == "" && query.Has("error") // RFC 6749 §4.1.2.1

		w.Header().Set("Cache-Control", "no-store")
		if r.URL.Path != "/" || subtle.ConstantTimeCompare([]byte(query.Get("state")), []byte(state)) != 1 ||
			!granted && !refused {
			http.Error(w, "This URL does not belong to a pending CLI sign-in.",
				http.StatusBadRequest)
			return
		}

		r.Body = http.MaxBytesReader(w, r.Body, maxAnswer)
		select {
		case arrived <- callback{query.Get("code"), host, r.PostFormValue(login.ParamProof)}:
		default: // the browser has reloaded the page
		}

		w.Header().Set("Content-Type", "text/plain; charset=utf-8")
		_, _ = io.WriteString(w, "Return to your terminal. You can close this page.\n")
	})
}

// Token returns a token for a host. It reuses the cached token unless that token expires soon.
func (c Client) Token(ctx context.Context, host string) (string, error) {
	var in signIn
	if err := read(signInFile, &in); err != nil {
		return "", err
	}
	t, err := c.token(ctx, in, host)
	return t.Token, err
}

// KubernetesToken is like Token, for a route with `kubernetes`. The token also contains the host's renewal
// secret, so that streams last as long as the sign-in.
func (c Client) KubernetesToken(ctx context.Context, host string) (t login.HostToken, err error) {
	var in signIn
	if err := read(signInFile, &in); err != nil {
		return t, err
	}
	if t, err = c.token(ctx, in, host); err != nil {
		return t, err
	}
	secret, err := c.secret(in, hostName(host))
	t.Token = kubernetes.Credential(t.Token, in.Session+"."+secret)
	return t, err
}

// token returns a cached or new token. If the host cannot be asked about a cached token, that token is used.
func (c Client) token(ctx context.Context, in signIn, host string) (login.HostToken, error) {
	cached, ok := cachedTokens(in).usable(host)
	if ok && (!c.CheckTokens || c.refusal(ctx, host, cached.Token) == nil) {
		return cached, nil
	}

	t, err := c.renewToken(ctx, in, host)
	if ok && err == nil { // a proxy repeats its last token for a minute, even after a revocation
		err = c.refusal(ctx, host, t.Token)
	}
	return t, err
}

// refusal returns the host's error if it refuses a token, and otherwise nil.
func (c Client) refusal(ctx context.Context, host, token string) error {
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+host+pathUser, http.NoBody)
	if err != nil {
		return fault.New(fault.Invalid, "ask %s: %w", host, err)
	}
	r.Header.Set("Authorization", "Bearer "+token)

	if err := c.briefly().do(r, nil); fault.Is(err, fault.Unauthenticated) {
		return err
	}
	return nil
}

// briefly returns a client for a request that the user's command does not depend on.
func (c Client) briefly() Client {
	c.Timeout = min(c.Timeout, extraTimeout)
	return c
}

func cachedTokens(in signIn) tokens {
	var have tokens
	if read(tokensFile, &have) != nil || have.Session != in.Session || have.Hosts == nil {
		return tokens{Session: in.Session, Hosts: map[string]login.HostToken{}}
	}
	return have
}

func (have tokens) usable(host string) (login.HostToken, bool) {
	t := have.Hosts[host]
	return t, time.Until(t.Expires) >= minLeft
}

// renewToken gets a new token for a host, and caches it.
func (c Client) renewToken(ctx context.Context, in signIn, host string) (login.HostToken, error) {
	// A host name may come from a cloned repository, and a stranger should not even learn who is signed in. An
	// unreachable sign-in host must not cut the user off, though, and the host's secret is useless elsewhere.
	if _, known := cachedTokens(in).Hosts[host]; !known {
		if err := c.briefly().checkHost(ctx, in.SignInHost, host); errors.Is(err, ErrOtherMesh) {
			return login.HostToken{}, err
		}
	}

	t, err := c.awaitToken(ctx, in, host)
	if err != nil {
		return t, err
	}

	have := cachedTokens(in)
	have.Version, have.Hosts[host] = filesVersion, t
	_ = write(tokensFile, have) // only a cache, and Windows cannot replace it while another process reads it
	return t, nil
}

// hostName returns host without its port.
func hostName(host string) string {
	if name, _, err := net.SplitHostPort(host); err == nil {
		return name
	}
	return host
}

// SignOut ends the session in every region, as the sign-out page does, and deletes the login. The mesh stays
// remembered.
func (c Client) SignOut(ctx context.Context) error {
	var in signIn
	if err := read(signInFile, &in); err != nil {
		return err
	}

	t, err := c.newToken(ctx, in, in.SignInHost)
	switch {
	// Sign out even without a new token, because tunnels can outlive the last token.
	case err == nil, fault.Is(err, fault.Unauthenticated):
		err = c.postSignOut(ctx, in, in.SignInHost, t.Token)
	case fault.Is(err, fault.Unavailable):
		err = c.signOutWithoutLeader(ctx, in)
	}

	if errors.Is(err, errSignOutQueued) {
		// Other proxies would still issue tokens. Keep the key, so that the user can run the sign-out again to
		// confirm it.
		return errors.Join(err, remove(tokensFile), remove(statementFile))
	}
	// Unauthenticated means that the session has already ended.
	if err != nil && !fault.Is(err, fault.Unauthenticated) {
		return err
	}

	if in.Key == "" {
		// A failure is harmless, because the key's session has ended.
		_, _ = askKeyring(c.Timeout, func(account string) (string, error) {
			return "", keyring.Delete(keyringService, account)
		})
	}
	return errors.Join(remove(tokensFile), remove(statementFile), remove(signInFile), remember(in.SignInHost))
}

// signOutWithoutLeader asks a proxy to queue the sign-out. If a valid token is cached, that token's host
// rejects the session immediately. Otherwise, the session ends once a leader has verified the renewal secret.
func (c Client) signOutWithoutLeader(ctx context.Context, in signIn) error {
	var have tokens
	if read(tokensFile, &have) == nil && have.Session == in.Session {
		for host, t := range have.Hosts {
			if time.Now().Before(t.Expires) {
				_ = c.postSignOut(ctx, in, host, t.Token) // only the sign-in host's response matters
				break
			}
		}
	}
	return c.postSignOut(ctx, in, in.SignInHost, "")
}

func (c Client) postSignOut(ctx context.Context, in signIn, host, token string) error {
	cookies, err := c.cookies(in, hostName(host), token)
	if err != nil {
		return err
	}
	return c.post(ctx, host, login.PathSignOut, nil, cookies, nil)
}

// post sends a form to one of the mesh's own paths on a host, with the session cookies if there are any, and
// decodes the response.
func (c Client) post(
	ctx context.Context, host, path string, form url.Values, cookies http.Header, into any,
) error {
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, "https://"+host+path,
		strings.NewReader(form.Encode()))
	if err != nil {
		return fault.New(fault.Invalid, "ask %s: %w", host, err)
	}
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	r.Header.Set("Origin", "https://"+host)
	maps.Copy(r.Header, cookies)
	return c.do(r, into)
}

// do sends a request and decodes the JSON response.
func (c Client) do(r *http.Request, into any) error { return c.doUpTo(maxAnswer, r, into) }

// doUpTo is like do, but reads at most limit bytes of the response.
func (c Client) doUpTo(limit int64, r *http.Request, into any) error {
	ctx, cancel := context.WithTimeout(r.Context(), c.Timeout)
	defer cancel()

	host := r.URL.Host
	client := c.httpClient()
	if c.Transport != nil {
		client.Transport = c.Transport
	}
	defer client.CloseIdleConnections()

	resp, err := client.Do(r.WithContext(ctx))
	if c.Transport == nil && errors.As(err, new(x509.UnknownAuthorityError)) {
		return fault.New(fault.Unavailable, "connect to %s: this system does not trust the certificate's CA: "+
			"add the CA to the system trust store or, on Linux, set SSL_CERT_FILE to the CA file", host)
	}
	if err != nil {
		return fault.New(fault.Unavailable, "ask %s: %w", host, c.explain(err))
	}
	defer resp.Body.Close()

	if resp.StatusCode >= http.StatusBadRequest {
		return responseError(host, resp)
	}
	if r.URL.Path == login.PathSignOut {
		c.mentionConsole(resp)
	}

	body, err := io.ReadAll(io.LimitReader(resp.Body, limit))
	switch {
	case err != nil:
		return fault.New(fault.Unavailable, "ask %s: %w", host, err)
	case resp.Header.Get(page.ResponseHeader) == login.SignedOutHere:
		return incompleteSignOut(resp)
	case into == nil:
		return nil
	case json.Unmarshal(body, into) != nil:
		return fault.New(fault.Invalid, "%s did not respond like an iapmesh node", host)
	}
	return nil
}

// mentionConsole prints the console's sign-out links, which are included in the response to an
// administrator's sign-out.
func (c Client) mentionConsole(resp *http.Response) {
	to, err := resp.Location()
	if err != nil || c.Progress == nil {
		return
	}

	for _, link := range to.Query()["console"] {
		fmt.Fprintf(c.Progress, "If you are signed in to the admin console, it stays open. Sign out at %q.\n", link)
	}
}

const notSignedOutEverywhere = "the mesh cannot end the session in all regions now: "

var errSignOutQueued = fault.New(fault.Unavailable, notSignedOutEverywhere+
	"the sign-out is queued until the proxy reaches a leader; to confirm it, try again later")

// incompleteSignOut returns the error for a sign-out that has not reached the leader.
func incompleteSignOut(resp *http.Response) error {
	if to, err := resp.Location(); err == nil && to.Query().Has("queued") {
		return errSignOutQueued
	}
	return fault.New(fault.Unavailable, notSignedOutEverywhere+"try again later")
}

// explain returns the cause of a failed request, without the URL.
func (c Client) explain(err error) error {
	if errors.Is(err, context.DeadlineExceeded) {
		return fmt.Errorf("no response within %s: check your network, and that the proxies are running", c.Timeout)
	}
	return fetch.WithoutAddress(err)
}

// httpClient returns a client that resolves *.localhost to this computer, as browsers do (RFC 6761 §6.3). It
// does not follow redirects.
func (c Client) httpClient() *http.Client {
	transport := &http.Transport{Proxy: http.ProxyFromEnvironment, ForceAttemptHTTP2: true}
	transport.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		if host, port, err := net.SplitHostPort(address); err == nil && localhost.IsName(host) {
			address = net.JoinHostPort("127.0.0.1", port)
		}
		// The dialer divides its timeout among the host's addresses, so that a dead proxy cannot use all of it.
		return (&net.Dialer{Timeout: c.Timeout}).DialContext(ctx, network, address)
	}
	return &http.Client{Transport: transport,
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }}
}
