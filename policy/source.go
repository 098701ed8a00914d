package policy

// Source is everything that one generation of policy is made of. Order does not matter: two sources with the
// same content have the same [Set.Digest], wherever they were read from.
type Source struct {
	Routes    []Route
	Policies  []CedarPolicy
	Zones     []Zone
	Schedules []Schedule
	Services  []Service
	Regions   []string // the regions that the mesh has; empty: not known, and not checked
	AnyCase   []string // the identity providers whose groups match in any letter case
	Groups    []string // that count as named, although no policy may name them: sessions must keep them

	// DeviceAuthorities are the names that context.session.devices can have. No decision depends on them, so
	// they are not content.
	DeviceAuthorities []string

	// Reach says which requests a route can get. Nil: any. It is not content, and no decision calls it.
	Reach func(route string) Reach `json:"-"`
}

// Route is what policy knows of a route: its attributes as Cedar's Route entity, and its short form.
type Route struct {
	Name        string
	Zone        string // optional; must be in Source.Zones
	Sensitivity int64
	Regions     []string
	Tags        map[string]string
	ExactPaths  bool // the application takes no two spellings of a path for the same: see Fold
	Operations  Operations
	// Endpoint is the path at which tools are called. A permit that reads the tool applies to no path below it:
	// it has to allow requests without a tool, and there these would be all requests. Empty: it is not known.
	Endpoint string
	// ConventionalEndpoints also accepts "mcp" below Endpoint, and both paths with a trailing slash.
	ConventionalEndpoints bool

	// FleetHosts are the hosts of a route with Operations.Servers. Each begins with "*.".
	FleetHosts  []string
	Allow, Deny []Item
	File        string // for messages only, as Line
	Line        int
}

// Zone groups routes; it may lie in others. Its items hold for every route in it, however deep.
type Zone struct {
	Name        string
	Parents     []string
	Allow, Deny []Item
	File        string
	Line        int
}

// Service is a program that may call applications. To policies, it is Service::"NAME", and its groups are
// Group::"service/GROUP".
type Service struct {
	Name   string
	Groups []string
}

// CedarPolicy is a text in the full language: one policy or several, each with an @id that is unique in the
// mesh.
type CedarPolicy struct {
	Name  string
	Cedar string
	File  string // for messages only, as Line
	Line  int    // of the text's first line in File; 0: unknown
}

// Schedule names weekly hours in a time zone. While it is active its name is in context.time.active.
type Schedule struct {
	Name     string
	TimeZone string   // IANA name: Europe/Paris
	Days     []string // mon … sun, or ranges: mon-fri; empty: every day
	// 15:04, To exclusive, 24:00 allowed; To before From runs past midnight; both empty: all day.
	From, To string
}
