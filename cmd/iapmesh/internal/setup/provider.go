package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/login"
)

func (in *Interview) checkProvider(context.Context) (string, error) {
	p := in.plan
	known := append(resource.PresetNames(), OtherProvider)
	if p.Provider = strings.ToLower(p.Provider); !slices.Contains(known, p.Provider) {
		hint := cmp.Or(names.GuessTypo(p.Provider, known),
			`: use "`+OtherProvider+`" for any other OpenID Connect provider`)
		return "", fmt.Errorf("%.40q is not one of %s%s", p.Provider, strings.Join(known, ", "), hint)
	}
	if p.Provider == resource.GitHub && p.Console.Enabled {
		return "", errors.New("with GitHub, the console needs a second OAuth application: rerun setup without " +
			"the console, then see " + ConsoleGuide)
	}
	return "", nil
}

// unregisteredHost is a redirect host that every provider should refuse.
const unregisteredHost = "not-registered.invalid"

// attempt holds the client settings to test against the provider. If it is empty, only the discovery document
// and the keys are checked.
type attempt struct {
	host, secret string
	console      bool // try the console's redirect URI instead of host
}

// askProvider checks the identity provider in the same way as apply. A problem that the user has already
// chosen to ignore is not returned as an error again, but accepted is still false.
func (in *Interview) askProvider(ctx context.Context, a attempt) (accepted bool, err error) {
	p := in.plan
	c, _, err := compileWith(func(q *Plan) {
		q.Provider, q.Issuer, q.ProviderCA = p.Provider, p.Issuer, p.ProviderCA
		q.ClientID = cmp.Or(p.ClientID, q.ClientID)
		q.Details.Scopes, q.Details.GroupsClaim = p.Details.Scopes, p.Details.GroupsClaim
	})
	if err != nil {
		return false, err
	}

	var hosts, news []string
	switch {
	case a.console:
		hosts = []string{p.Console.authority()}
	case a.host != "":
		hosts = []string{p.withPort(a.host)}
	}

	// Reword the field names in the problems, because the user has not seen mesh.yaml yet.
	words := strings.NewReplacer(", as far as the leader can tell", "", "oidc.issuer", "the issuer URL",
		"oidc.client_id", "the client ID", "the secret "+p.secretName(), "the client secret")

	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	problems := login.CheckClient(ctx, c.Providers[p.ProviderName()], hosts, a.secret)
	for _, problem := range problems {
		problem = words.Replace(problem)
		if !slices.ContainsFunc(in.warnings, func(w string) bool { return strings.Contains(w, problem) }) {
			news = append(news, problem)
		}
	}

	if len(news) > 0 {
		return false, refusedError{errors.New(strings.Join(news, "; "))}
	}
	return len(problems) == 0, nil
}

// confirm tests that the provider accepts the right settings. It reports success only if the provider also
// rejects deliberately wrong settings, because some providers reject nothing until a user signs in.
func (in *Interview) confirm(ctx context.Context, what string, right, wrong attempt) (string, error) {
	if accepted, err := in.askProvider(ctx, right); !accepted {
		return "", err
	}
	if accepted, _ := in.askProvider(ctx, wrong); accepted {
		in.Say("  not checked: with this provider, only the first sign-in shows whether it accepts " + what)
		return "", nil
	}
	return "the provider accepts " + what, nil
}

func (in *Interview) checkIssuer(ctx context.Context) (string, error) {
	p := in.plan
	p.Issuer = strings.TrimSuffix(p.Issuer, "/.well-known/openid-configuration")
	if accepted, err := in.askProvider(ctx, attempt{}); !accepted || p.Provider == resource.GitHub {
		return "", err // GitHub has no discovery document
	}
	return "the provider is reachable and publishes signing keys", nil
}

func (in *Interview) checkClient(ctx context.Context) (string, error) {
	return in.confirm(ctx, "the client ID and the redirect URI", attempt{host: in.plan.SignInHost},
		attempt{host: unregisteredHost})
}

func (in *Interview) checkSecret(ctx context.Context) (string, error) {
	p := in.plan
	return in.confirm(ctx, "the secret", attempt{host: p.SignInHost, secret: p.ClientSecret},
		attempt{host: p.SignInHost, secret: "wrong-on-purpose"})
}
