package admincmd

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// ObjectType is a type of object that get and describe show.
type ObjectType struct {
	Names []string // as people may write it; get lists the first one
	about string
	list  lister
	// describe shows more of one object than its columns. Nil: the columns are all.
	Describe func(ctx context.Context, c *cli.Context, name string) (answer any, table func(*cli.Table), err error)
}

// ObjectTypes are all types, in the order in which get lists them.
func ObjectTypes() []ObjectType {
	types := []ObjectType{
		{[]string{"nodes", "node"}, "the nodes of the mesh",
			listBy(iapmeshv1.NodeServiceClient.ListNodes, nodesListing), describeNode},
		{[]string{"members", "member"}, "the nodes as gossip sees them; also works without a leader",
			listBy(iapmeshv1.ClusterServiceClient.ListMembers, membersListing), nil},
		{[]string{"keys", "key"}, "provisioning keys, with which nodes join or services call",
			listBy(iapmeshv1.KeyServiceClient.ListKeys, keysListing), describeKey},
		{[]string{"sessions", "session"}, "who is signed in, since when, from where",
			listSessions(false), nil},
		{[]string{"connections", "connection"}, "who is connected now by SSH, to a database, to a pod, or through a tunnel",
			listConnections, nil},
		{[]string{"consents", "consent"}, "the MCP clients that users have allowed",
			listSessions(true), nil},
		{[]string{"memberships", "membership"}, "who is in a temporary group, or has asked for one",
			listBy(iapmeshv1.MembershipServiceClient.ListMemberships, membershipsListing), nil},
		{[]string{"session-keys", "session-key"}, "keys that sign sessions, assertions and SSH logins: announced, active, then verify-only",
			listSessionKeys, nil},
		{[]string{"authorities", "authority", "ca"}, "certificate authorities: active issues, prepared issues next, retired only verifies",
			listBy(iapmeshv1.InternalKeyServiceClient.ListAuthorities, authoritiesListing), nil},
		{[]string{"groups", "group"}, "recipient groups: which nodes can decrypt which secrets",
			listBy(iapmeshv1.InternalKeyServiceClient.ListRecipientGroups, groupsListing), nil},
		{[]string{"secrets", "secret"}, "the names of the secrets that the configuration can refer to",
			listBy(iapmeshv1.InternalKeyServiceClient.ListRecipientGroups, secretsListing), nil},
		{[]string{"gossip-key", "gossip-keys"}, "the key that encrypts gossip; a rotation has the phases install, use, steady",
			listBy(iapmeshv1.InternalKeyServiceClient.GetGossipRing, gossipKeyListing), nil},
		{[]string{"admins", "admin"}, "administrators",
			listBy(iapmeshv1.AdminServiceClient.ListAdmins, adminsListing), nil},
		{[]string{"revocations", "revocation"}, "revoked sessions, and revoked or blocked users",
			listBy(iapmeshv1.RevocationServiceClient.ListRevocations,
				revocationsListing), nil},
		{[]string{"restore", "restores"}, "what a restore or recovery holds back until you confirm it",
			listBy(iapmeshv1.SnapshotServiceClient.GetRestoration, restoreListing), nil},
		{[]string{"lost-changes", "lost-change"}, "changes that control nodes have forgotten, and what to do",
			listBy(iapmeshv1.HistoryServiceClient.GetLostCommits,
				lostChangesListing), nil},
		{[]string{"all"}, "the whole configuration", listResources(""), nil},
	}
	for _, kind := range resource.Kinds() {
		one := strings.ToLower(kind)
		many := strings.TrimSuffix(one, "s") + "s"
		if strings.HasSuffix(one, "y") {
			many = strings.TrimSuffix(one, "y") + "ies"
		}
		types = append(types, ObjectType{[]string{many, one}, "configuration: " + kind, listResources(kind), nil})
	}
	return types
}

func findType(name string) (*ObjectType, error) {
	for _, t := range ObjectTypes() {
		if slices.Contains(t.Names, strings.ToLower(name)) {
			return &t, nil
		}
	}
	for _, t := range ObjectTypes() {
		if len(name) > 2 && strings.HasPrefix(t.Names[0], strings.ToLower(name)) {
			return nil, cli.Usagef("no type %q: did you mean %q?", name, t.Names[0])
		}
	}
	return nil, cli.Usagef("no type %.40q: iapmesh get lists the types", name)
}

// typesTable is what get shows without a type.
func typesTable(t *cli.Table) {
	t.Head("TYPE", "WHAT IT SHOWS")
	for _, o := range ObjectTypes() {
		t.Row(o.Names[0], o.about)
	}
}

// NewGetCommand returns the command "iapmesh get".
func NewGetCommand(c *cli.Context) *cobra.Command {
	var filter listFilter
	watch := false
	cmd := &cobra.Command{
		Use: "get [TYPE [NAME]]", Short: "List objects: nodes, keys, routes and others",
		Long: `List the objects of a type, or one of them. Without a type, list the types.

-o wide shows more columns, -o name only the names. -o yaml of the configuration is a file for "iapmesh
apply".

"get sessions" and "get consents" list the newest 10,000, unless you give a name or --all.

"get connections" asks all proxies. If one does not answer, or there are too many connections, it shows what
it has, says what is missing, and ends with exit status 1.`,
		Example: `  iapmesh get nodes
  iapmesh get connections --user ana@example.com
  iapmesh get keys -o wide --watch
  iapmesh get all -o yaml > mesh.yaml`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 {
				return c.Print(nil, typesTable)
			}
			t, err := findType(args[0])
			if err != nil {
				return err
			}
			if t.Names[0] != "connections" && (filter.user != "" || filter.route != "") {
				return cli.Usagef("--user and --route go only with connections")
			}

			filter.names = args[1:]
			show := func(ctx context.Context) error {
				l, err := listObjects(ctx, c, t, filter)
				if err != nil {
					return err
				}
				err = printListing(c, l)
				if err != nil || watch {
					return err
				}
				return l.incomplete
			}
			if watch {
				return c.Watch(cmd.Context(), show)
			}
			return show(cmd.Context())
		},
	}
	cmd.Flags().BoolVar(&filter.all, "all", false,
		"also nodes that have left or were revoked (-o json always has them), and more than 10,000 sessions or consents")
	cmd.Flags().StringVar(&filter.user, "user", "", "only connections of this `USER`: an e-mail address, or PROVIDER/ID")
	cmd.Flags().StringVar(&filter.route, "route", "", "only connections by this `ROUTE`")
	cmd.Flags().BoolVarP(&watch, "watch", "w", false, "show the list again whenever it changes")
	return cmd
}

// NewDescribeCommand returns the command "iapmesh describe".
func NewDescribeCommand(c *cli.Context) *cobra.Command {
	return &cobra.Command{
		Use: "describe TYPE [NAME]", Short: "Show all details of an object",
		Long: "Show all details of an object, or of all objects of a type. \"iapmesh get\" lists the types.",
		Example: `  iapmesh describe node px-1
  iapmesh describe key us-east-proxies`,
		RunE: func(cmd *cobra.Command, args []string) error {
			t, err := findType(args[0])
			if err != nil {
				return err
			}
			if t.Describe != nil && len(args) > 1 {
				answer, table, err := t.Describe(cmd.Context(), c, args[1])
				if err != nil {
					return err
				}
				return c.Print(answer, table)
			}
			l, err := listObjects(cmd.Context(), c, t, listFilter{names: args[1:], all: true})
			if err != nil {
				return err
			}
			return cmp.Or(c.Print(l.answer, l.details), l.incomplete)
		},
	}
}

// listObjects asks for the objects of a type, or those with a name.
func listObjects(ctx context.Context, c *cli.Context, t *ObjectType, f listFilter) (*listing, error) {
	l, err := t.list(ctx, c, f)
	if err != nil {
		return nil, err
	}

	if len(f.names) > 0 {
		l.items = slices.DeleteFunc(l.items, func(i *item) bool {
			return !slices.ContainsFunc(i.names, func(has string) bool {
				isEmail := strings.Contains(has, "@") && !strings.Contains(has, "/")
				return has == f.name() || isEmail && strings.EqualFold(has, f.name())
			})
		})
		if err := cmp.Or(l.incomplete, l.unsearched); len(l.items) == 0 && err != nil {
			return nil, err
		}
		if len(l.items) == 0 {
			return nil, cli.Hint(fault.New(fault.NotFound, "no %s %q", t.Names[min(1, len(t.Names)-1)], f.name()),
				"iapmesh get %s lists what there is.", t.Names[0])
		}
		if l.incomplete == nil {
			l.above, l.below, l.table = nil, nil, nil
		}
		if l.answer = l.items[0].answer; len(l.items) > 1 { // keys may share a name
			var all []any
			for _, i := range l.items {
				all = append(all, i.answer)
			}
			l.answer = all
		}
	} else if !f.all {
		l.hide(0)
	}
	if l.unsearched != nil {
		c.Note("warning: %v", l.unsearched)
	}
	return l, nil
}
