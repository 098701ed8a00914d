package policy

// Source is the complete input for compiling a Set. Two sources with the same content have the same
// [Set.Digest], regardless of their order or the files that they came from.
type Source struct {
	Routes    []Route
	Policies  []CedarPolicy
	Zones     []Zone
	Schedules []Schedule
	Services  []Service
	Regions   []string // the mesh's regions; if empty, regions are not checked
	AnyCase   []string // the identity providers whose groups match in any letter case
	Groups    []string // groups that sessions must keep, even if no policy names them

	// DeviceAuthorities lists the valid names in context.session.devices. No decision depends on the list, so
	// it is not part of the digest.
	DeviceAuthorities []string

	// Reach describes which requests a route can receive. If nil, routes can receive any request. It is not
	// part of the digest, and no decision calls it.
	Reach func(route string) Reach `json:"-"`
}

// Route holds the policy-related parts of a route: the attributes of its Cedar entity, and its short-form
// rules.
type Route struct {
	Name        string
	Zone        string // optional; must be in Source.Zones
	Sensitivity int64
	Regions     []string
	Tags        map[string]string
	ExactPaths  bool // the application treats different spellings of a path as distinct; see Fold
	Operations  Operations
	// Endpoint is the path at which tools are called, or empty if unknown. A permit that reads the tool does
	// not apply to paths below it. Such a permit has to allow requests without a tool, and would therefore
	// allow every request to those paths.
	Endpoint string
	// ConventionalEndpoints also accepts the path "mcp" below Endpoint, and either path with a trailing slash.
	ConventionalEndpoints bool

	// FleetHosts lists the hosts of a route that sets Operations.Servers. Each host starts with "*.".
	FleetHosts  []string
	Allow, Deny []Item
	File        string // File and Line are used only in messages
	Line        int
}

// Zone is a group of routes, and may be nested in other zones. Its items apply to every route in it, at any
// depth.
type Zone struct {
	Name        string
	Parents     []string
	Allow, Deny []Item
	File        string
	Line        int
}

// Service is a workload that may call applications. In policies, it is Service::"NAME", and its groups are
// Group::"service/GROUP".
type Service struct {
	Name   string
	Groups []string
}

// CedarPolicy is a Cedar text with one or more policies. Each policy must have an @id that is unique in the
// mesh.
type CedarPolicy struct {
	Name  string
	Cedar string
	File  string // File and Line are used only in messages
	Line  int    // where the text starts in File; 0 if unknown
}

// Schedule is a named weekly time window in a time zone. While it is active, its name is in
// context.time.active.
type Schedule struct {
	Name     string
	TimeZone string   // IANA name, such as Europe/Paris
	Days     []string // mon to sun, or ranges such as mon-fri; every day if empty
	// From and To have the format 15:04. To is exclusive, and may be 24:00. If To is before From, the window
	// crosses midnight. If both are empty, it lasts all day.
	From, To string
}
