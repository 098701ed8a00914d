package policy

import (
	"math"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cedar-policy/cedar-go/types"
)

// infiniteAge represents an unknown age, which exceeds every limit.
var infiniteAge = types.NewDurationFromMillis(math.MaxInt64) // read-only

// entities provides Cedar with the entities that the policies in one evaluation may look up. It creates the
// caller's entity on first use.
type entities struct {
	set       *Set
	request   *Request
	needs     needs
	principal types.EntityUID
	route     *types.Entity
	groups    []types.EntityUID
	made      bool
	caller    types.Entity
}

// scratch holds buffers that are reused across decisions. This is safe because Cedar copies its inputs.
type scratch struct {
	request                      Request
	entities                     entities
	context, http, session, time types.RecordMap
	values                       []types.Value
	groups                       []types.EntityUID // the caller's groups that policies name
	candidates                   candidates
	named                        [1][]*rule // index lookup results, in the same form as route.lists
	// readings holds the normalized spellings of the path. It is set while policies are evaluated against them;
	// see respeller.
	readings []string
}

func newScratch() *scratch {
	return &scratch{context: types.RecordMap{}, http: types.RecordMap{}, session: types.RecordMap{},
		time: types.RecordMap{}}
}

// release clears all request data and returns s to the pool.
func (s *scratch) release(pool *sync.Pool) {
	s.request, s.entities, s.readings = Request{}, entities{}, nil
	for _, m := range []types.RecordMap{s.context, s.http, s.session, s.time} {
		clear(m)
	}
	clear(s.values[:cap(s.values)])
	clear(s.groups[:cap(s.groups)])
	clear(s.candidates[:cap(s.candidates)])
	clear(s.named[0])
	s.groups, s.candidates, s.named[0] = s.groups[:0], s.candidates[:0], s.named[0][:0]
	pool.Put(s)
}

// Get implements types.EntityGetter. Groups need no entity, because they have neither attributes nor parents.
func (e *entities) Get(id types.EntityUID) (types.Entity, bool) {
	switch id.Type {
	case typeUser, typeService, typeAnonymous:
		if id != e.principal {
			return types.Entity{}, false
		}
		if !e.made {
			e.caller, e.made = e.callerEntity(), true
		}
		return e.caller, true
	case typeRoute:
		if id == e.route.UID {
			return *e.route, true
		}
		r, ok := e.set.routes[string(id.ID)]
		if !ok {
			return types.Entity{}, false
		}
		return r.entity, true
	case typeZone:
		z, ok := e.set.zones[string(id.ID)]
		return z, ok
	case typeAction:
		a, ok := e.set.actions[string(id.ID)]
		return a, ok
	}
	return types.Entity{}, false
}

func (e *entities) callerEntity() types.Entity {
	r, n := e.request, e.needs
	out := types.Entity{UID: e.principal}
	if r.Anonymous {
		return out
	}

	if n&needGroups != 0 {
		out.Parents = types.NewEntityUIDSet(e.groups...)
	}
	if n&needUser == 0 || e.principal.Type == typeService { // services have no attributes
		return out
	}

	attributes := make(types.RecordMap, 2)
	// A malformed address, such as one with two @ signs, sets neither attribute.
	if email := cleanEmail(r.Principal.Email); email != "" {
		if n&needEmail != 0 {
			attributes["email"] = types.String(email)
		}
		_, afterAt, _ := strings.Cut(email, "@")
		if domain := cleanDomain(afterAt); n&needDomain != 0 && domain != "" {
			attributes["domain"] = types.String(domain)
		}
	}
	out.Attributes = types.NewRecord(attributes)
	return out
}

// buildContext builds the Cedar context for a request, with only the attributes in n.
func (s *Set) buildContext(r *Request, n needs, tmp *scratch) types.Record {
	context := tmp.context
	if n&needHTTP != 0 {
		context["http"] = httpRecord(r, n, tmp)
	}
	if n&needSession != 0 {
		context["session"] = sessionRecord(r, n, tmp)
	}

	if n&needTime != 0 {
		clock := tmp.time
		if n&needNow != 0 {
			clock["now"] = types.NewDatetime(r.Now)
		}
		if n&needActive != 0 {
			active := tmp.values[:0]
			for _, schedule := range s.schedules {
				if schedule.active(r.Now) {
					active = append(active, types.String(schedule.name))
				}
			}
			clock["active"] = types.NewSet(active...)
			tmp.values = active
		}
		context["time"] = types.NewRecord(clock)
	}

	if n&needTool != 0 && r.Operation.Tool != "" {
		context["tool"] = types.String(r.Operation.Tool)
	}
	if n&needAccount != 0 && r.Operation.Account != "" {
		context["account"] = types.String(r.Operation.Account)
	}

	if len(context) == 0 {
		return types.Record{}
	}
	return types.NewRecord(context)
}

func httpRecord(r *Request, n needs, tmp *scratch) types.Record {
	http := tmp.http
	if n&needMethod != 0 {
		http["method"] = types.String(r.Method)
	}
	if n&needHost != 0 {
		http["host"] = types.String(r.Host)
	}
	if n&needPath != 0 {
		http["path"] = types.String(r.Path)
		for i, p := range tmp.readings {
			http[readingNames[i]] = types.String(p)
		}
	}

	if n&needUnder != 0 {
		prefixes := tmp.values[:0]
		add := func(p string) { prefixes = append(prefixes, types.String(p)) }
		if tmp.readings == nil {
			ancestors(r.Path, add)
		}
		for _, p := range tmp.readings {
			ancestors(p, add)
		}
		http["under"] = types.NewSet(prefixes...)
		tmp.values = prefixes
	}
	return types.NewRecord(http)
}

func sessionRecord(r *Request, n needs, tmp *scratch) types.Record {
	session := tmp.session
	if n&needIP != 0 {
		ip := r.SourceIP.Unmap().WithZone("")
		session["ip"] = types.IPAddr(netip.PrefixFrom(ip, ip.BitLen()))
		if other := r.client.forwarded; other.IsValid() {
			session[forwardedAttribute] = types.IPAddr(netip.PrefixFrom(other, other.BitLen()))
		}
	}
	if n&needRegion != 0 {
		session["region"] = uid(typeRegion, r.Region)
	}

	if n&needAMR != 0 {
		session["amr"] = textSet(r.Principal.AMR...)
	}
	if n&needACR != 0 {
		session["acr"] = textSet(r.Principal.ACR...)
	}
	if n&needDevices != 0 {
		session["devices"] = textSet()
		if d := r.Principal.Device; d != nil {
			session["devices"] = textSet(d.Authority)
		}
	}

	if n&needAuthAge != 0 {
		session["authAge"] = authAge(r)
	}
	// The provider reports that MFA was used but not when, so use the age of the sign-in.
	if n&needMFAAge != 0 && slices.Contains(r.Principal.AMR, "mfa") && !r.Principal.AuthTime.IsZero() {
		session["mfaAge"] = authAge(r)
	}
	if n&needKeyringAge != 0 {
		session["keyringAge"] = age(r.KeyringAge)
	}
	return types.NewRecord(session)
}

func textSet(texts ...string) types.Set {
	values := make([]types.Value, len(texts))
	for i, text := range texts {
		values[i] = types.String(text)
	}
	return types.NewSet(values...)
}

// age converts d to a Cedar duration. A negative d means unknown, and becomes infiniteAge.
func age(d time.Duration) types.Duration {
	if d < 0 {
		return infiniteAge
	}
	return types.NewDuration(d)
}

// authAge returns the time since the caller signed in. It is zero if clock skew puts the sign-in in the
// future, and infiniteAge if there was no sign-in.
func authAge(r *Request) types.Duration {
	if r.Anonymous || r.Principal.AuthTime.IsZero() {
		return infiniteAge
	}
	return types.NewDuration(max(0, r.Now.Sub(r.Principal.AuthTime)))
}
