package public

import (
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/cedar-policy/cedar-go"
	publicast "github.com/cedar-policy/cedar-go/ast"
	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"

	"github.com/iapmesh/iapmesh/policy"
)

const (
	maxRanges  = 1000 // the analysis takes quadratic time in the number of address ranges
	maxClasses = 32   // each class of addresses costs one decision per public request
)

// analysis describes how a route's policies distinguish between clients.
type analysis struct {
	// addresses has one sample address for each class of addresses that the policies treat alike. It is empty
	// if no request is public.
	addresses      []netip.Addr
	readsRegion    bool
	favorsIdentity bool // signing in may grant more access
}

// analyzer collects the inputs that policy conditions depend on.
type analyzer struct {
	analysis
	tests  cedar.PolicyMap // the largest subexpressions that read only the client's address
	ranges []netip.Prefix  // the address literals in tests
	opaque bool            // a condition may read the address in some other way
}

func analyze(set *policy.Set, route string) *analysis {
	anonymous := set.Exposure(route).Permits()
	if len(anonymous) == 0 {
		return &analysis{}
	}

	a := analyzer{tests: cedar.PolicyMap{}}
	for _, p := range set.RoutePolicies(route) {
		if !p.Forbid && !slices.Contains(anonymous, p.ID) {
			a.favorsIdentity = true
			continue
		}

		var parsed publicast.Policy
		if err := parsed.UnmarshalCedar([]byte(p.Cedar)); err != nil {
			return &analysis{}
		}
		if _, anyPrincipal := parsed.Principal.(ast.ScopeTypeAll); !anyPrincipal {
			a.favorsIdentity = true
		}
		for _, c := range parsed.Conditions {
			ast.Inspect(ast.NewNode(c.Body), a.visit)
		}
	}

	result := a.analysis
	if !a.opaque && len(a.ranges) <= maxRanges {
		result.addresses = a.classes()
	}
	return &result
}

func (a *analyzer) visit(node ast.IsNode) (descend bool) {
	if ranges, ok := addressTest(node); ok {
		test := (*publicast.Policy)(ast.Permit().When(ast.NewNode(node)))
		a.tests[cedar.PolicyID(strconv.Itoa(len(a.tests)))] = cedar.NewPolicyFromAST(test)
		a.ranges = append(a.ranges, ranges...)
		return false
	}

	switch n := node.(type) {
	case ast.NodeTypeRecord: // a record literal could be compared with the entire session
		a.opaque = true
	case ast.NodeTypeVariable:
		a.favorsIdentity = a.favorsIdentity || n.Name == "principal"
	case ast.NodeTypeAccess:
		a.opaque = a.opaque || n.Value == "ip"
		a.readsRegion = a.readsRegion || n.Value == "region"
		a.favorsIdentity = a.favorsIdentity || n.Value == "session"
	}
	return true
}

// addressTest reports whether an expression reads context.session.ip and nothing else, and returns the
// address ranges that it names.
func addressTest(expression ast.IsNode) (ranges []netip.Prefix, ok bool) {
	address, readsMore := ast.Context().Access("session").Access("ip").AsIsNode(), false

	ast.Inspect(ast.NewNode(expression), func(node ast.IsNode) bool {
		switch n := node.(type) {
		case ast.NodeTypeAccess:
			if node == address {
				ok = true
				return false
			}
			readsMore = true
		case ast.NodeTypeVariable:
			readsMore = true
		case ast.NodeValue:
			switch v := n.Value.(type) {
			case types.EntityUID:
				readsMore = true
			case types.String:
				if ip, err := types.ParseIPAddr(string(v)); err == nil {
					ranges = append(ranges, ip.Prefix().Masked())
				}
			}
		}
		return !readsMore
	})
	return ranges, ok && !readsMore
}

// classes returns one address for each distinct combination of test results, or nil if the combinations
// cannot be enumerated.
func (a *analyzer) classes() (addresses []netip.Addr) {
	seen := map[string]bool{}
	for _, address := range boundaries(a.ranges) {
		ip := types.IPAddr(netip.PrefixFrom(address, address.BitLen()))
		context := types.NewRecord(types.RecordMap{"session": types.NewRecord(types.RecordMap{"ip": ip})})
		_, result := cedar.Authorize(a.tests, types.EntityMap{}, cedar.Request{Context: context})
		if len(result.Errors) > 0 { // a test is not a Boolean
			return nil
		}

		var passed []string
		for _, reason := range result.Reasons {
			passed = append(passed, string(reason.PolicyID))
		}
		slices.Sort(passed)

		if class := strings.Join(passed, " "); !seen[class] {
			seen[class], addresses = true, append(addresses, address)
		}
		if len(addresses) > maxClasses {
			return nil
		}
	}
	return addresses
}

// boundaries returns every address at which the result of a test can change: the first address of each range,
// and the first one after it. It includes the ranges of Cedar's isIpv4, isIpv6, isLoopback and isMulticast.
func boundaries(named []netip.Prefix) (addresses []netip.Addr) {
	var ranges []netip.Prefix
	for _, text := range []string{"0.0.0.0/0", "::/0", "127.0.0.0/8", "::1/128", "224.0.0.0/4", "ff00::/8"} {
		ranges = append(ranges, netip.MustParsePrefix(text))
	}

	for _, r := range append(ranges, named...) {
		addresses = append(addresses, r.Addr())

		bytes := r.Addr().AsSlice()
		for bit := r.Bits(); bit < r.Addr().BitLen(); bit++ {
			bytes[bit/8] |= 0x80 >> (bit % 8)
		}
		if last, _ := netip.AddrFromSlice(bytes); last.Next().IsValid() {
			addresses = append(addresses, last.Next())
		}
	}
	return addresses
}
