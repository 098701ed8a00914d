package access

import (
	"cmp"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/policy"
)

// rules evaluates each of the route's policies against a request, and briefly explains the decision.
func (a *evaluator) rules(v *verdict, u *user) (rules []Rule, checks []policy.Check, why string) {
	if v.route == nil {
		return nil, nil, v.Reason
	}
	explained, err := a.config.Policy.Explain(&v.request)
	if err != nil {
		return nil, nil, v.Reason
	}

	first := ""
	if decided := explained.Decision.Policies; len(decided) > 0 {
		first = decided[0]
	} else {
		first, _ = a.config.Policy.Nearest(&v.request)
	}
	checks = explained.Checks
	if i := slices.IndexFunc(checks, func(c policy.Check) bool { return c.Policy.ID == first }); i > 0 {
		checks = slices.Concat(checks[i:i+1], checks[:i], checks[i+1:])
	}

	for _, check := range checks {
		rule := Rule{Policy: check.Policy.ID, Deny: check.Policy.Forbid, Applies: check.Applies,
			Why: whyText(&check, v.request.Principal.Provider())}
		for _, c := range check.Conditions {
			rule.Conditions = append(rule.Conditions,
				Condition{Asks: c.Text, Had: actual(c.About, &v.request, u), Met: c.Met})
		}
		rules = append(rules, rule)
	}

	switch {
	case v.Reason != explained.Decision.Reason, v.Spelling, len(v.Errors) > 0, v.Refused:
		why = v.Reason
	case first == "":
		why = "no policy allows it"
	case rules[0].Deny:
		why = first + " forbids it (" + rules[0].Why + ")"
	default:
		why = rules[0].Why
	}
	return rules, checks, short(why)
}

// whyText explains why a policy does or does not apply.
func whyText(check *policy.Check, provider string) string {
	var groups, texts []string
	for _, c := range check.Conditions {
		names, ofGroup := strings.ReplaceAll(" "+c.Groups, " "+provider+"/", " "), c.Groups != ""
		switch {
		case c.Met != check.Applies:
		case ofGroup && c.Met:
			groups = append(groups, "in the group"+names)
		case ofGroup:
			groups = append(groups, "not in the group"+names)
		default:
			texts = append(texts, c.Text)
		}
	}
	if len(texts) > 0 && !check.Applies {
		texts[0] = map[bool]string{false: "allowed only ", true: "forbidden only "}[check.Policy.Forbid] + texts[0]
	}
	return cmp.Or(strings.Join(append(groups, texts...), ", and "), "it applies to anyone")
}

// actual describes the request's values for the attributes that a condition reads.
func actual(topics []policy.Topic, r *policy.Request, u *user) string {
	var out []string
	for _, t := range topics {
		text := map[policy.Topic]string{
			policy.AboutUser: cmp.Or(u.Email, u.Subject), policy.AboutGroups: "groups " + u.groupsText(),
			policy.AboutMethod: r.Method, policy.AboutHost: r.Host, policy.AboutPath: r.Path,
			policy.AboutAddress: addressText(r), policy.AboutRegion: r.Region,
			policy.AboutSignIn:  "signed in " + u.signInText(),
			policy.AboutView:    "a view that is " + r.KeyringAge.String() + " old",
			policy.AboutTime:    r.Now.UTC().Format("Monday, ") + phrase.Time(r.Now),
			policy.AboutTool:    cmp.Or(r.Operation.Tool, "no tool"),
			policy.AboutAccount: cmp.Or(r.Operation.Account, "no account"),
			policy.AboutACR:     cmp.Or(strings.Join(u.ACR, " and "), "no acr"),
			policy.AboutDevice:  cmp.Or(u.Device.Name(), "no managed device"),
		}[t]
		if r.Anonymous && (t == policy.AboutUser || t == policy.AboutGroups || t == policy.AboutSignIn) {
			text = notSignedIn
		}
		out = append(out, short(text))
	}
	return strings.Join(out, "; ")
}

// advice suggests how to grant access to a user whom the policies refused.
func (a *evaluator) advice(v *verdict, checks []policy.Check) (out []string) {
	who := &v.request.Principal
	if v.route != nil && v.route.RefusesLogin(&v.request) != "" {
		return []string{"No rule or group can allow this login: " + v.route.RefusesLogin(&v.request) + "."}
	}

	if who.UnverifiedEmail != "" {
		out = append(out, "Their email address "+who.UnverifiedEmail+" is not verified by the identity "+
			"provider, so email and domain rules do not grant them access.")
	}

	allowed := func(r policy.Request) bool { return a.decide(r).Allow }
	stepUp := StepUpText(StepUps(a.config, v.request, allowed))
	if stepUp != "" {
		out = append(out, stepUp)
	}

	if groups := a.requestable(v.request); len(groups) > 0 {
		out = append(out, "They can request "+strings.Join(groups, " or ")+" in the portal, which would "+
			"grant access.")
	} else if who.GroupsUnknown {
		out = append(out, "The user's groups were unknown. Their sign-in record shows why: iapmesh query audit "+
			"--kind sign_in")
	} else if len(checks) > 0 && !checks[0].Policy.Forbid && who.Provider() != identity.ServiceProvider {
		for _, c := range checks[0].Conditions {
			if groups := c.Groups; groups != "" && !c.Met && a.config.IsTemporary(groups) {
				out = append(out, "To request "+groups+", they must be among that TemporaryGroup's requesters.")
			} else if groups != "" && !c.Met {
				out = append(out, "If they should have access, add them to "+groups+" at the identity provider. "+
					"Then have them sign out and sign in again.")
			} else if !c.Met && stepUp == "" && slices.Contains(c.About, policy.AboutSignIn) {
				out = append(out, "They must sign in again, "+c.Text+".")
			}
		}
	}

	out = append(out, "Before you change the policies, run \"iapmesh diff\" to see who else would gain access.")
	if route := v.route; route.Contact != "" {
		out = append(out, "The contact for "+route.Called()+" is "+route.Contact+".")
	}
	return out
}

// addressText describes where a request came from.
func addressText(r *policy.Request) string {
	if r.Forwarding.Present() {
		return r.SourceIP.String() + " (not in trusted_proxies), forwarding for " + r.Forwarding.String()
	}
	return r.SourceIP.String()
}
