package console

import (
	"fmt"
	"net/http/httptest"
	"regexp"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/health"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/page"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// visitOfManyNodes has the summary of 90 proxies in three regions. Those of us are down, and one of eu.
func visitOfManyNodes(address string) *visit {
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
	return &visit{Console: &Console{cfg: Config{Now: time.Now}}, r: httptest.NewRequest("GET", address, nil),
		known: status, view: &state.View{Config: &resource.Configuration{},
			Keyring: keyring.NewSnapshot(revision.Revision{}, keyring.Contents{Nodes: nodes})}}
}

func wantPage(t *testing.T, name string, s *screen, want string) {
	t.Helper()
	html, err := page.Parse(file("frame.html")+file("parts.html")+file(name+".html")).Part("main", s.Data)
	if err != nil {
		t.Fatal(err)
	}
	if all := s.Heading + "\n" + string(html); !regexp.MustCompile("(?s)" + want).MatchString(all) {
		t.Errorf("want %s in:\n%s", want, all)
	}
}

func TestTheOverviewOfALargeMeshBeginsWithWhatIsWrong(t *testing.T) {
	t.Parallel()
	s := visitOfManyNodes("/").overviewWith(&refusals{})
	wantPage(t, "overview", s, `^1 problem. 2 of 3 regions are serving users.*31 nodes have the same problem.*`+
		`href="/nodes">Show all nodes.*<h2>us .*no proxy responding.*/nodes\?region=us">Show 30 nodes.*`+
		`<h2>eu .*29 of 30 proxies serving.*<dd>29</dd>.*>eu-29<.*<h2>ap .*serving`)
	if down := s.Data.(overview).Regions[0].Nodes; len(down) != maxWell {
		t.Errorf("a region shows %d nodes", len(down))
	}
}

func TestTheListOfNodes(t *testing.T) {
	t.Parallel()
	for address, want := range map[string]string{
		"/nodes":           `^59 of 90 nodes are responding.*>eu-29<.*>us-29<.*>ap-00<.*runs.*1 to 50 of 90`,
		"/nodes?region=eu": `^29 of 30 nodes are responding.*>eu-29<.*>eu-00<`,
		"/nodes?region=x":  `^0 of 0 nodes are responding.*No nodes`,
	} {
		s, err := visitOfManyNodes(address).nodes()
		if err != nil {
			t.Fatal(err)
		}
		wantPage(t, "nodes", s, want)
	}
}

func TestAMergedWarningNamesTheRegionsThatNobodyServes(t *testing.T) {
	t.Parallel()
	v := visitOfManyNodes("/")
	wantPage(t, "overview", v.overviewWith(&refusals{}), `No proxy serves us\. Users there may be unable to connect`)
	for _, r := range v.known.Regions {
		r.Serving = max(r.Serving, 1)
	}
	wantPage(t, "overview", v.overviewWith(&refusals{}), `Other proxies still serve their regions`)
}

func TestTheConsoleSaysWhoseSignInsEndAndWhenAProxyLeaves(t *testing.T) {
	t.Parallel()
	v := visitOfManyNodes("/")
	s := v.known.Nodes[0]
	s.Leaving = "it leaves soon"
	got := fmt.Sprint(v.nodeFacts(v.view.Keyring.Nodes[s.Node.Id]),
		v.effectsOf(&iapmeshv1.BlastRadius{Nodes: []*iapmeshv1.NodeChange{{Node: s.Node}}}))
	if !regexp.MustCompile(`It leaves soon.*All users must sign in again`).MatchString(got) {
		t.Error(got)
	}
}
