package meshpages

import (
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/console/internal/web/webtest"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// requestWithManyNodes returns a request whose status summarizes 90 proxies in three regions. All proxies
// in us are down, and one in eu.
func requestWithManyNodes(address string) *web.Request {
	nodes, status := map[string]*keyring.Node{}, &iapmeshv1.Status{Warnings: []*iapmeshv1.Warning{{
		Kind: iapmeshv1.WarningKind_WARNING_KIND_NODE_DOWN, Subject: health.SubjectManyNodes, Count: 31}}}
	for region, serving := range map[string]uint32{"ap": 30, "eu": 29, "us": 0} {
		status.Regions = append(status.Regions, &iapmeshv1.RegionStatus{Name: region, Nodes: 30, Proxies: 30,
			Serving: serving, RequestsPerSecond: float64(serving)})
		for i := range uint32(30) {
			name := fmt.Sprintf("%s-%02d", region, i)
			nodes[name] = &keyring.Node{ID: name, Name: name, Region: region, State: keyring.NodeActive,
				Roles: []keyring.Role{keyring.RoleProxy}}
			if i >= serving {
				status.Nodes = append(status.Nodes, &iapmeshv1.NodeStatus{Node: state.NodeProto(nodes[name])})
			}
		}
	}
	status.Compatibility = &iapmeshv1.Compatibility{}
	return webtest.NewRequest(address, nodes, status)
}

func wantPage(t *testing.T, name string, s *web.Page, want string) {
	t.Helper()
	html, err := Section().Template(name).Part("page", s)
	if err != nil {
		t.Fatal(err)
	}
	if all := s.Heading + "\n" + string(html); !regexp.MustCompile("(?s)" + want).MatchString(all) {
		t.Errorf("the page does not match the pattern %s:\n%s", want, all)
	}
}

func TestLargeMeshOverviewShowsProblemsFirst(t *testing.T) {
	t.Parallel()
	s := overviewWith(requestWithManyNodes("/"), &refusals{})
	wantPage(t, "overview", s, `^1 problem. 2 of 3 regions are serving users.*href="/nodes">Show all nodes.*`+
		`31 nodes have the same problem.*<h2>us .*no proxy responding.*/nodes\?region=us">Show 30 nodes.*`+
		`<h2>eu .*29 of 30 proxies serving.*<dd>29</dd>.*>eu-29<.*<h2>ap .*serving`)
	if down := s.Data.(overview).Regions[0].Nodes; len(down) != maxRegionNodes {
		t.Errorf("the first region lists %d nodes, want maxRegionNodes", len(down))
	}
}

func TestNodeListShowsStatusRolesAddressVersionAndKey(t *testing.T) {
	t.Parallel()
	m := newFakeMesh(t, 6)
	m.silent["n-edge-004"], m.silent["n-edge-005"] = m.now.Add(-time.Hour), time.Time{}
	behindNAT := m.nodes["n-edge-006"]
	behindNAT.Private, behindNAT.Addresses, behindNAT.BoundKey = true, keyring.Addresses{DialOut: true}, "gone"

	m.shows("/nodes", "4 of 6 nodes are responding.",
		"Last contact edge-004 no response for 60 minutes eu-west proxy 10.0.1.4:7443 v0.7.0 edge today, 11:00 UTC",
		"edge-005 no response us-east proxy 10.0.2.5:7443 unknown edge unknown",
		"edge-006 in sync ap-south proxy private dials out v0.7.0 deleted just now",
		"ctl-1 leader in sync eu-west control proxy aggregator 10.0.1.1:7443 v0.7.0 setup just now")
}

func TestLargeNodeListFetchesNodesOnceForAllPages(t *testing.T) {
	t.Parallel()
	m := newFakeMesh(t, 200)
	m.silent["n-edge-200"] = m.now.Add(-time.Hour)

	m.shows("/nodes", "199 of 200 nodes are responding.", "Last contact edge-200 no response", "ctl-1 leader",
		"1 to 50 of 200",
		"edge-006 in sync ap-south proxy 10.0.0.6:7443 v0.7.0 edge just now")
	m.shows("/nodes?skip=50", "51 to 100 of 200")
	if m.listings != 1 {
		t.Errorf("the leader listed all nodes %d times, want once", m.listings)
	}

	m.noLeader = true
	m.shows("/nodes", "200 nodes. Node status is unknown without a leader.",
		"edge-006 unknown ap-south proxy 10.0.0.6:7443 unknown edge unknown")
	m.omits("/nodes", "just now", "responding", "ctl-1 leader")
}

func TestNodeListCanBeSearched(t *testing.T) {
	t.Parallel()
	m := newFakeMesh(t, 200)
	m.silent["n-edge-200"] = m.now.Add(-time.Hour)

	for query, want := range map[string]string{
		"q=EDGE-17":                "10 of 200 nodes match. 10 are responding.",
		"q=control":                "3 of 200 nodes match.",
		"q=control+us-east":        "1 of 200 nodes matches.",
		"q=10.0.1.199":             "Last contact edge-199",
		"q=v0.6":                   "2 of 200 nodes match. 1 is responding.",
		"q=setup":                  "3 of 200 nodes match.",
		"q=k-edge":                 "197 of 200 nodes match.",
		"q=n-ctl-3":                "Last contact ctl-3",
		"q=no+response":            "1 of 200 nodes matches. 0 are responding.",
		"region=us-east":           "67 of 200 nodes match. 66 are responding.",
		"region=eu-west&q=v0.6":    "1 of 200 nodes matches.",
		"region=nowhere":           "No nodes match.",
		"q=%3Cscript%3E+%00%ff%22": "No nodes match.",
	} {
		m.shows("/nodes?"+query, want)
	}
}

func TestNodeListShortensDevelopmentVersions(t *testing.T) {
	t.Parallel()
	for version, want := range map[string]string{"v0.7.0": "v0.7.0 ", "v0.7.0-rc.1": "v0.7.0-rc.1 ",
		"v0.6.1-0.20270105093000-0123456789ab": "v0.6.1-… 0123456789ab"} {
		if c := (nodeRow{version: version}).versionCell(); c.Text+" "+c.Small != want {
			t.Errorf("version %s is shown as %q and %q, want %q together", version, c.Text, c.Small, want)
		}
	}
}

func TestAddNodePageUsesSelectedRegion(t *testing.T) {
	t.Parallel()
	m := newFakeMesh(t, 3)

	s, _ := m.page("/nodes?region=ap-south")
	m.shows(s.Data.(nodesPage).AddURL, "--grant proxy --region ap-south")
	m.shows("/add-node?region=nowhere", "--grant proxy --region us-east")
}

func TestOverviewNamesRegionsWithoutServingProxy(t *testing.T) {
	t.Parallel()
	r := requestWithManyNodes("/")
	wantPage(t, "overview", overviewWith(r, &refusals{}), `No proxy serves us\. Users there may be unable to connect`)

	for _, region := range r.Status().Regions {
		region.Serving = max(region.Serving, 1)
	}
	wantPage(t, "overview", overviewWith(r, &refusals{}), `Other proxies still serve their regions`)
}

func TestConsoleShowsUpcomingNodeRemovalAndForcedSignIn(t *testing.T) {
	t.Parallel()
	r := requestWithManyNodes("/")
	s := r.Status().Nodes[0]
	s.Leaving = "it leaves soon"

	got := fmt.Sprint(nodeFacts(r, r.View.Keyring.Nodes[s.Node.Id]),
		effectsOf(r, &iapmeshv1.BlastRadius{Nodes: []*iapmeshv1.NodeChange{{Node: s.Node}}}))
	if !regexp.MustCompile(`It leaves soon.*All users must sign in again`).MatchString(got) {
		t.Errorf("node facts and effects = %s, want \"It leaves soon\" and \"All users must sign in again\"", got)
	}
	if strings.Contains(got, "No active sessions end") {
		t.Errorf("effects = %s, want no claim that no sessions end", got)
	}
}
