package resource

// Zone groups routes.
type Zone struct {
	Kind    string   `json:"kind" yaml:"kind"`
	Name    string   `json:"name" yaml:"name"`
	Parents []string `json:"parents,omitempty" yaml:"parents"`
	// Editors delegates the zone's routes to a team. If it is nil, only owners can change them.
	Editors *ZoneEditors `json:"editors,omitempty" yaml:"editors"`
}

// ZoneEditors says who may edit the routes of a zone, and within which bounds.
type ZoneEditors struct {
	// Groups has entries like those of Console.Owners, such as okta/shop-leads or service/shop-ci.
	Groups []string `json:"groups" yaml:"groups"`
	// Hosts are the names and wildcards that belong to this zone alone.
	Hosts             []string        `json:"hosts" yaml:"hosts"`
	Upstreams         []ZoneUpstreams `json:"upstreams,omitempty" yaml:"upstreams"`
	IdentityProviders []string        `json:"identity_providers,omitempty" yaml:"identity_providers"`
	// Public lets editors open routes to callers who have not signed in.
	Public    bool `json:"public,omitempty" yaml:"public"`
	MaxRoutes int  `json:"max_routes,omitempty" yaml:"max_routes"` // default 100
}

// ZoneUpstreams lists the addresses in one region that editors may use as upstreams.
type ZoneUpstreams struct {
	Region string `json:"region" yaml:"region"`
	// To has CIDRs, which admit only literal addresses, and host names in which each label may end in "*".
	To []string `json:"to" yaml:"to"`
}

func (z *Zone) validate() error { return validHead(z.Ref(), z.Kind) }
