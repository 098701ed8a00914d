package console

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/health"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// routeSetup shows what is left to do before users can open a route.
func (v *visit) routeSetup() (*screen, error) {
	r, err := v.routeInPath()
	if err != nil {
		return nil, err
	}

	p := &configPage{Commands: secretCommands(v.view.Config.Document(r.Ref())), Links: []cell{
		{Text: "Check again", Link: routeLink(r.Name) + "/setup"},
		{Text: "Open the route", Link: routeLink(r.Name)}}}
	if r.SSH != nil {
		p.Commands = append(p.Commands, cell{Text: "iapmesh ssh-ca " + r.Name + " > iapmesh_ca.pub",
			Label: "Export the mesh's SSH CA, and add it to the server's TrustedUserCAKeys"})
	}

	switch {
	case v.isUpdate: // only the rollout is live, and doctor contacts every upstream
	case !v.may(keyring.Operator):
		p.Notes = []string{v.needs(keyring.Operator, "run these checks")}
	default:
		v.needsLeader = !v.cutOff() // doctor takes longer than a page usually waits
		resp, err := ask(v, iapmeshv1.NewDoctorServiceClient, iapmeshv1.DoctorServiceClient.Diagnose,
			&iapmeshv1.DiagnoseRequest{})
		v.needsLeader = false
		if err != nil {
			p.Notes = []string{sentence("the checks could not run: " + err.Error())}
		}
		p.Table = v.setupTable(r, resp.GetChecks())
	}

	return configScreen("Finish setting up "+r.Name, "Users need a DNS record, a certificate and a reachable "+
		"upstream for "+list(r.Hosts)+".", "iapmesh doctor", p), nil
}

func (v *visit) setupTable(r *resource.Route, checks []*iapmeshv1.Check) *table {
	t := &table{Columns: []string{"Check", "Result", "Details", "What to do"}}
	for _, step := range []struct {
		area       health.Area
		name, todo string
	}{
		{health.AreaDNS, "DNS", "Point the host name at the proxies' HTTPS listener."},
		{health.AreaCertificates, "Certificate", "Make sure that the proxies have a certificate for the host."},
		{health.AreaUpstreams, "Upstream", "Make sure that the proxies can reach the upstream."},
	} {
		found := checksOfRoute(r, step.area, checks)
		if len(found) == 0 {
			t.add(cell{Text: step.name}, cell{State: off, Text: "Unknown"},
				cell{Text: "No result names this route."}, cell{Text: step.todo})
		}

		for _, c := range found[:min(len(found), rowsOnPage)] {
			result := cell{State: off, Text: "Not checked"}
			switch c.Result {
			case iapmeshv1.CheckResult_CHECK_RESULT_OK:
				result = cell{State: good, Text: "Done"}
			case iapmeshv1.CheckResult_CHECK_RESULT_FINDING:
				result = cell{State: bad, Text: "To do"}
			}
			t.add(cell{Text: step.name}, result, cell{Text: v.forPeople(capital(c.Cause)), Small: list(c.Nodes)},
				cell{Text: capital(c.Remedy)})
		}
	}
	return t
}

// checksOfRoute returns the checks of one area that name the route, one of its hosts or one of its upstreams.
func checksOfRoute(r *resource.Route, area health.Area, checks []*iapmeshv1.Check) []*iapmeshv1.Check {
	namesRoute := func(text string) bool {
		text = strings.Trim(text, ",.:()")
		return slices.Contains(r.Hosts, text) ||
			slices.ContainsFunc(r.Upstreams, func(u resource.Upstream) bool { return u.URL == text })
	}

	var named, shared []*iapmeshv1.Check
	for _, c := range checks {
		// After the colon, a cause may name other hosts, such as those that a wrong certificate is for.
		subject, _, _ := strings.Cut(c.Cause, ": ")
		switch {
		case c.Area != string(area):
		case c.Object == "route "+r.Name || slices.ContainsFunc(strings.Fields(c.Object+" "+subject), namesRoute):
			named = append(named, c)
		case area == health.AreaCertificates && c.Result != iapmeshv1.CheckResult_CHECK_RESULT_OK &&
			strings.Contains(subject, " more"):
			shared = append(shared, c)
		}
	}

	// A check of a certificate names only its first few hosts. This route may be among the "3 more".
	if len(named) == 0 {
		return shared
	}
	return named
}
