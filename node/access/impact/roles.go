package impact

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/diag/sideeffect"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/adminsession"
)

// roleTable holds the role assignments of one configuration.
type roleTable struct {
	people      map[string]keyring.AdminRole // keyed by group or email entry
	services    map[string]keyring.AdminRole // keyed by Service name
	commandLine bool
}

func tableOf(config *resource.Configuration) roleTable {
	t := roleTable{people: map[string]keyring.AdminRole{}, services: map[string]keyring.AdminRole{}}
	if config.Settings == nil {
		return t
	}

	console := config.Settings.Console
	assign := func(role keyring.AdminRole, entries []string) {
		for _, entry := range entries {
			if !strings.HasPrefix(entry, identity.ServiceProvider+"/") {
				t.people[entry] = role
			}
		}
	}
	assign(keyring.Viewer, console.Viewers)
	assign(keyring.Operator, console.Operators)
	assign(keyring.Owner, console.Owners)

	t.commandLine = console.CommandLine
	for name, s := range config.Services {
		who := identity.Service(name, s.Groups)
		if role := adminsession.ConsoleRole(config, &who); role != "" && t.commandLine {
			t.services[name] = role
		}
	}
	return t
}

// transition is a role before and after the change. Either may be empty.
type transition struct{ from, to keyring.AdminRole }

// roleEvent is the gain or the loss of one role.
type roleEvent struct {
	role   keyring.AdminRole
	gained bool
}

// event returns the highest role that is gained or lost, or the zero value if the role is unchanged.
func (t transition) event() roleEvent {
	switch {
	case t.from == t.to:
		return roleEvent{}
	case t.isLoss():
		return roleEvent{role: t.from}
	}
	return roleEvent{role: t.to, gained: true}
}

func (t transition) isLoss() bool { return t.from != "" && (t.to == "" || !t.to.Includes(t.from)) }

// label returns name, annotated with the remaining role if the transition is a demotion.
func (t transition) label(name string) string {
	if t.isLoss() && t.to != "" {
		return name + " (demoted to " + string(t.to) + ")"
	}
	return name
}

func (e roleEvent) text(who string) string {
	if e.gained {
		return fmt.Sprintf("this change grants the %s role to %s", e.role, who)
	}
	return fmt.Sprintf("this change removes the %s role from %s", e.role, who)
}

// roleReview collects the findings about roles.
type roleReview struct {
	Change
	before, after roleTable
	findings      finding.List
}

// AdminRoles finds who gains or loses an administrative role or a zone. Lockout findings are listed first.
func (c Change) AdminRoles() finding.List {
	// There is nothing to report if the configuration is unchanged. Also skip a mesh's first Settings if the
	// mesh has no users yet, because no one can be surprised by the new roles.
	if c.Before.Digest == c.After.Digest || c.Before.Settings == nil && len(c.Users) == 0 {
		return nil
	}

	r := roleReview{Change: c, before: tableOf(c.Before), after: tableOf(c.After)}
	r.checkCaller()
	r.checkOwnerSignIn()
	if !maps.Equal(r.before.people, r.after.people) {
		r.checkLastOwner()
		r.listPeople()
	}
	r.listServices()
	r.checkTokenRules()

	switch {
	case r.before.commandLine && !r.after.commandLine:
		r.add(`this change turns off console.command_line, so no role can be used through "iapmesh admin login"`)
	case !r.before.commandLine && r.after.commandLine && len(r.findings) == 0:
		r.add(`this change lets administrators use their roles through "iapmesh admin login"`)
	}
	return append(r.findings, c.zoneEditors()...)
}

func (r *roleReview) add(text string, objects ...string) {
	settings := cmp.Or(r.After.Settings, r.Before.Settings)
	r.addAbout(settings.Ref(), text, objects...)
}

func (r *roleReview) transitionOf(who *identity.Identity) transition {
	if name, ok := strings.CutPrefix(who.Subject, identity.ServiceProvider+"/"); ok {
		return transition{r.before.services[name], r.after.services[name]}
	}
	if r.Keyring.BlockOf(who) != nil {
		return transition{}
	}
	return transition{adminsession.ConsoleRole(r.Before, who), adminsession.ConsoleRole(r.After, who)}
}

// hasUnknownGroups reports whether a user may be in more groups than the mesh has stored.
func hasUnknownGroups(who identity.Identity) bool { return who.GroupsUnknown || who.GroupsAmong != "" }

// caller returns the caller's identity after a new sign-in and in their current session. A session keeps only
// the groups that had a role when it was created.
func (r *roleReview) caller() (user, session identity.Identity) {
	at := slices.IndexFunc(r.Users, func(u identity.Identity) bool { return u.Subject == r.Caller })
	if at >= 0 {
		user = r.Users[at]
	} else if r.Session != nil {
		user = adminsession.IdentityOf(r.Session)
	}

	if r.Session != nil {
		return user, adminsession.IdentityOf(r.Session)
	}
	session = user
	session.Groups = r.Before.Settings.Console.EntriesFor(r.Before.Policy, &user)
	return user, session
}

func (r *roleReview) checkCaller() {
	if r.Caller == "" || r.Before.Settings == nil {
		return
	}

	user, session := r.caller()
	now := r.transitionOf(&session)
	next := transition{now.from, r.transitionOf(&user).to}
	service, isService := strings.CutPrefix(user.Subject, identity.ServiceProvider+"/")

	var text string
	switch {
	case now.isLoss() && next.isLoss():
		text = fmt.Sprintf("lose the %s role and cannot undo this change yourself", now.from)
		if hasUnknownGroups(user) {
			text += ", unless a group that the mesh has not stored for you has that role"
		}
	case r.Session != nil && !r.after.commandLine:
		text = fmt.Sprintf("are locked out of the CLI, and keep the %s role only in the console", now.from)
	case now.isLoss(), r.Session != nil && !adminsession.MeetsRequirements(r.After, r.Session, r.Now):
		text = fmt.Sprintf("lose the %s role until you sign in again under the new rules", now.from)
		if isService {
			text = "lose this session, and cannot sign in again or undo this change unless your token matches " +
				"the new rules"
		}
	default:
		return
	}
	r.addAbout(r.causeFor(service), "you ("+cmp.Or(user.Email, user.Subject)+") "+text,
		diag.User.Ref(user.Subject), sideeffect.LockedRole.Ref(string(now.from)))
}

// checkLastOwner reports a change that removes the last owner. It counts only people, because a Service with
// the owner role can do only what the script of its automated job does.
func (r *roleReview) checkLastOwner() {
	hadKnownOwner := false
	for i := range r.Users {
		t := r.transitionOf(&r.Users[i])
		if t.to == keyring.Owner {
			return
		}
		hadKnownOwner = hadKnownOwner || t.from == keyring.Owner
	}

	lockout := sideeffect.LockedRole.Ref(string(keyring.Owner))
	hasOwners := func(t roleTable) bool {
		return slices.Contains(slices.Collect(maps.Values(t.people)), keyring.Owner)
	}
	switch {
	case hasOwners(r.before) && !hasOwners(r.after):
		r.add("this change removes the last SSO owner: no person can sign in as an owner any more"+remedy,
			lockout)
	case hadKnownOwner:
		r.add("this change may lock out the last SSO owner: no known user matches console.owners"+remedy, lockout)
	}
}

// listPeople reports the entries that gain or lose each role, along with the known users who are affected.
func (r *roleReview) listPeople() {
	entries, users, objects := map[roleEvent][]string{}, map[roleEvent][]string{}, map[roleEvent][]string{}
	for _, entry := range keysOf(r.before.people, r.after.people) {
		t := transition{r.before.people[entry], r.after.people[entry]}
		e := t.event()
		entries[e] = append(entries[e], t.label(entry))
		if !strings.HasPrefix(entry, resource.ConsoleEmailPrefix) {
			objects[e] = append(objects[e], diag.Group.Ref(entry))
		}
	}

	for i, who := range r.Users {
		t := r.transitionOf(&r.Users[i])
		if e := t.event(); e.role != "" {
			users[e] = append(users[e], t.label(cmp.Or(who.Email, who.Subject)))
			objects[e] = append(objects[e], diag.User.Ref(who.Subject))
		}
	}

	for _, role := range []keyring.AdminRole{keyring.Owner, keyring.Operator, keyring.Viewer} {
		for _, e := range []roleEvent{{role, false}, {role, true}} {
			if len(entries[e]) > 0 {
				r.add(e.text(phrase.Some(entries[e], namesShown))+r.affects(users[e]), objects[e]...)
			}
		}
	}
}

// affects returns the suffix for a finding that lists the known users whose role changes.
func (c Change) affects(users []string) (text string) {
	if len(users) > 0 {
		slices.Sort(users)
		text = ", which affects " + phrase.Count(len(users), "known user") + ": " + phrase.Some(users, namesShown)
	}
	if slices.ContainsFunc(c.Users, hasUnknownGroups) {
		text += " (some users' groups are only partly known)"
	}
	return text
}

func (r *roleReview) listServices() {
	for _, name := range keysOf(r.before.services, r.after.services) {
		t := transition{r.before.services[name], r.after.services[name]}
		if t.from != t.to {
			r.addAbout(r.causeFor(name), t.event().text(t.label("Service/"+name)),
				diag.Resource("Service").Ref(name))
		}
	}
}

// keysOf returns the keys of both maps, sorted.
func keysOf[V keyring.AdminRole | resource.RoleEntries](a, b map[string]V) []string {
	all := maps.Clone(a)
	maps.Copy(all, b)
	return slices.Sorted(maps.Keys(all))
}
