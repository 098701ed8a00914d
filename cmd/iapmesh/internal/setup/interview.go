package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wire/localhost"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/login"
)

// Interview prompts for the missing fields of a plan, and checks each answer before asking the next question.
type Interview struct {
	// Ask shows a prompt and reads a line, without echo if secret is true. If nil, there is no terminal: a
	// missing answer is a MissingError, and an invalid answer is an error.
	Ask func(prompt string, secret bool) (string, error)
	// Say prints a line.
	Say func(line string)
	// IgnoreChecks turns failed checks of an identity provider, a CA, or a certificate's names and dates into
	// warnings.
	IgnoreChecks bool
	// LookupHost resolves host names. If nil, the system resolver is used.
	LookupHost func(ctx context.Context, host string) ([]string, error)

	plan      *Plan
	warnings  []string
	listeners []string // the addresses that checkPort has seen
}

// MissingError lists the flags that are required because there is no terminal to prompt on.
type MissingError struct{ Flags []string }

func (e *MissingError) Error() string {
	return "cannot prompt without a terminal: specify " + strings.Join(e.Flags, ", ")
}

// A check returns one of these errors for an answer that is well-formed but does not work. The user may
// choose to keep the answer.
type (
	// notYetError is a problem that is often fixed after setup, such as a missing DNS record. If the answer
	// came from a flag, it is only a warning.
	notYetError struct{ error }
	// refusedError is a problem that fails setup if the answer came from a flag, unless IgnoreChecks is set.
	refusedError struct{ error }
)

// question describes the prompt for one field of the plan.
type question struct {
	flag, prompt string
	answer       *string
	secret       bool
	skip         func() bool   // may be nil
	help         func() string // text shown above the prompt; may be nil
	suggest      func() string // the default for an empty answer; may be nil
	// check validates the answer, and may normalize it. It returns a description of what it verified, if
	// anything.
	check func(ctx context.Context) (found string, err error)
	after func() string // text shown afterward, even without a terminal; may be nil
}

func always(s string) func() string { return func() string { return s } }

func (in *Interview) questions() []question {
	p := in.plan
	prompted := p.CertFile == ""
	return []question{
		{flag: "--provider", prompt: "Identity provider", answer: &p.Provider, check: in.checkProvider,
			suggest: always(OtherProvider),
			help: always("Where do your users sign in? One of " + strings.Join(resource.PresetNames(), ", ") +
				",\nor " + OtherProvider + " for any other OpenID Connect provider.")},
		{flag: "--issuer", prompt: "Issuer URL", answer: &p.Issuer, check: in.checkIssuer,
			skip: func() bool { return p.Issuer == "" && p.preset().Issuer != "" },
			help: func() string {
				return "The provider's URL, such as " + cmp.Or(p.preset().Like, "https://sso.example.com")
			}},
		{flag: "--host", prompt: "Host name of the application", answer: &p.Host, check: in.checkHost,
			help: always("The host name that users visit, such as app.example.com. It must resolve to this machine.")},
		{flag: "--sign-in-host", prompt: "Host name for sign-in", answer: &p.SignInHost, check: in.checkSignInHost,
			suggest: p.suggestSignInHost, after: p.registration,
			help: always("A second host name that resolves to this machine. Users sign in there for all " +
				"applications.")},
		{flag: "--client-id", prompt: "Client ID", answer: &p.ClientID, check: in.checkClient},
		{flag: "--client-secret-file", prompt: "Client secret", answer: &p.ClientSecret, secret: true,
			check: in.checkSecret},
		{flag: "--upstream", prompt: "Address of the application", answer: &p.Upstream, check: in.checkUpstream,
			skip: func() bool { return !p.hasRoot() },
			help: always("The URL that this machine uses to reach the application, such as http://127.0.0.1:8080")},
		{flag: "--allow", prompt: "Allowed users", answer: &p.Allow, check: in.checkAllow,
			skip: func() bool { return p.Allow == "" && p.Details.Access != nil },
			help: always("Who can access the application? Domains, email addresses or groups, such as:\n" +
				"example.com, ana@example.org, group:staff\nOr " + Everyone +
				", for anyone who can sign in with the provider.")},
		{flag: "--tls-cert", prompt: "Certificate file, or " + ACME, answer: &p.CertFile,
			check: func(ctx context.Context) (string, error) {
				// A certificate that the user keeps despite a problem is copied, because the mesh may refuse it.
				found, err := in.checkCertificate(ctx)
				p.StoreCertificate = prompted && err == nil && p.CertFile != ACME
				return found, err
			},
			help: func() string {
				return "A PEM file with a certificate for " + p.Host + " and " + p.SignInHost + ".\nWith " + ACME +
					", the mesh obtains certificates from " + cmp.Or(p.ACMEDirectory, "Let's Encrypt") +
					", and you agree to its terms."
			}},
		{flag: "--tls-key", prompt: "Key file", answer: &p.KeyFile, check: in.checkKey,
			skip: func() bool { return p.CertFile == ACME }},
	}
}

// Complete fills in the plan, and returns warnings about problems that may still keep users from signing in.
func (in *Interview) Complete(ctx context.Context, p *Plan) (warnings []string, err error) {
	in.plan, in.warnings, in.listeners = p, nil, nil
	questions := slices.DeleteFunc(append(in.questions(), in.consoleQuestions()...),
		func(q question) bool { return q.skip != nil && q.skip() })
	if err := in.checkMissing(questions); err != nil {
		return nil, err
	}
	if err := in.checkNode(ctx); err != nil {
		return nil, err
	}
	if in.Ask != nil && !p.Console.Enabled && p.Host == "" {
		in.Say(consoleOffer)
	}

	for _, q := range questions {
		if q.skip != nil && q.skip() { // an earlier answer may have made the question unnecessary
			continue
		}
		if err := in.obtain(ctx, q); err != nil {
			return nil, err
		}
		if q.after != nil {
			in.Say(q.after())
		}
	}

	for _, path := range p.Details.Paths {
		if path.Upstream == "" {
			continue
		}
		if _, err := p.reach(ctx, path.Upstream); err != nil {
			in.warn(err)
		}
	}

	if _, err := p.nodeConfig(); err != nil {
		return nil, err
	}

	_, more, err := p.Compile()
	return append(in.warnings, more...), err
}

func (in *Interview) checkMissing(questions []question) error {
	var flags []string
	for _, q := range questions {
		if *q.answer == "" && q.suggest == nil {
			flags = append(flags, q.flag)
		}
	}
	if in.Ask != nil || len(flags) == 0 {
		return nil
	}
	if slices.Contains(flags, "--tls-cert") {
		flags = slices.DeleteFunc(flags, func(flag string) bool { return strings.HasPrefix(flag, "--tls-") })
		flags = append(flags, "and --tls-cert with --tls-key, or --acme")
	}
	return &MissingError{flags}
}

// obtain checks a question's current answer, and prompts until the answer is acceptable.
func (in *Interview) obtain(ctx context.Context, q question) error {
	suggestion := ""
	if q.suggest != nil {
		suggestion = q.suggest()
	}
	if in.Ask == nil {
		*q.answer = cmp.Or(*q.answer, suggestion)
	}

	typed := *q.answer == ""
	if typed && q.help != nil {
		in.Say("\n" + q.help())
	}

	for ; ; typed = true {
		if typed {
			if err := in.read(q, suggestion); err != nil {
				return err
			}
		}

		found, err := q.check(ctx)
		notYet, refused := errors.As(err, new(notYetError)), errors.As(err, new(refusedError))
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case err == nil:
			if found != "" {
				in.Say("  ok: " + found)
			}
			return nil
		case notYet && !typed, (notYet || refused) && in.IgnoreChecks:
			in.warn(err)
			return nil
		case in.Ask == nil && refused:
			return fault.New(fault.Invalid, "%s: %w (use --ignore-checks to continue anyway)", q.flag, err)
		case in.Ask == nil:
			return fault.New(fault.Invalid, "%s: %w", q.flag, err)
		}

		in.Say("  problem: " + err.Error())
		if !notYet && !refused {
			continue
		}
		switch keep, askErr := in.Ask("Continue anyway? [y/N]: ", false); {
		case askErr != nil:
			return askErr
		case slices.Contains([]string{"y", "yes"}, strings.ToLower(strings.TrimSpace(keep))):
			in.warnings = append(in.warnings, err.Error())
			return nil
		}

		if !q.secret {
			suggestion = *q.answer // pressing Enter checks the same answer again
		}
	}
}

func (in *Interview) read(q question, suggestion string) error {
	prompt := q.prompt + ": "
	if suggestion != "" {
		prompt = fmt.Sprintf("%s [%s]: ", q.prompt, suggestion)
	}
	for {
		line, err := in.Ask(prompt, q.secret)
		if *q.answer = cmp.Or(strings.TrimSpace(line), suggestion); err != nil || *q.answer != "" {
			return err
		}
	}
}

func (in *Interview) warn(err error) {
	in.Say("  warning: " + err.Error())
	in.warnings = append(in.warnings, err.Error())
}

func (p *Plan) preset() resource.Preset {
	return (&resource.IdentityProvider{Preset: p.Provider}).Special()
}

// suggestSignInHost returns the default sign-in host name. It avoids the host names of the application and
// the provider, which often starts with "auth" too.
func (p *Plan) suggestSignInHost() string {
	free := slices.DeleteFunc([]string{"auth", "login", "sign-in"}, func(label string) bool {
		return slices.Contains([]string{p.Host, hostOf(p.Issuer)}, label+"."+p.domain())
	})
	return free[0] + "." + p.domain()
}

// registration returns the instructions for registering the client at the identity provider.
func (p *Plan) registration() string {
	origin := "https://" + p.withPort(p.SignInHost)
	out := "\nRegister a web application at the identity provider, with\n" +
		"  redirect URI:              " + origin + login.PathCallback + "\n"
	if p.preset().Issuer == "" { // Google and GitHub cannot sign users out
		out += "  post-logout redirect URI:  " + origin + "/.iapmesh/sign_out/complete\n"
	}
	if p.Provider != OtherProvider {
		out += "Instructions: " + docsURL + "identity-providers/" + p.Provider + ".md\n"
	}
	return out
}

func (in *Interview) lookupHost(ctx context.Context, host string) ([]string, error) {
	if localhost.IsName(host) { // browsers resolve these names without DNS (RFC 6761)
		return []string{"127.0.0.1"}, nil
	}
	if in.LookupHost != nil {
		return in.LookupHost(ctx, host)
	}
	return net.DefaultResolver.LookupHost(ctx, host)
}
