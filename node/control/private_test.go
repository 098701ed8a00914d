package control_test

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

const plantGroup = "assert/plant/echo"

func private(r *iapmeshv1.IssueKeyRequest) {
	r.Private, r.Grants, r.Regions, r.RouteSelector = true, nil, []string{"plant"}, "echo"
}

func (w *regionFixture) tryIssue(adjust func(*iapmeshv1.IssueKeyRequest)) error {
	req := &iapmeshv1.IssueKeyRequest{PublicKey: public(newKey(w.t)), Name: "another"}
	private(req)
	adjust(req)
	return errOf3(w.Provision.IssueKey(w.t.Context(), "admin/ana", req))
}

func (w *regionFixture) tryJoin(key keyring.ProvisioningSecret, name, region string) (*joiner, error) {
	j := newJoiner(w.t, key, name, region)
	j.body.Features = feature.All().Names()
	if _, err := w.Provision.Join(w.t.Context(), j.attempt()); err != nil {
		return nil, err
	}
	return j, errOf2(w.Provision.Confirm(w.t.Context(), j.id()))
}

func (w *regionFixture) inPlant(key keyring.ProvisioningSecret, name string) *joiner {
	w.t.Helper()
	j, err := w.tryJoin(key, name, "plant")
	must.Do(w.t, err)
	return j
}

type decision int

const (
	allowed decision = iota + 1 // the RPC's row in rpctable has Private set
	refused                     // the interceptor rejects the call
	// The RPC belongs to another server, which either admits only control nodes or aggregators, or treats all
	// proxies alike.
	elsewhere
)

// decidedForPrivateNodes says whether a private node may call an RPC. It lists every RPC that is not for
// administrators.
var decidedForPrivateNodes = map[string]decision{
	"MeshService/Confirm": allowed, "MeshService/Renew": allowed, "MeshService/Leave": allowed,
	"MeshService/Follow": allowed, "MeshService/Report": allowed, "MeshService/AnnounceSigningKey": allowed,
	"MeshService/RenewSession": allowed, "MeshService/CommitDenial": allowed,

	"MeshService/KeepSignIn": refused, "MeshService/EndSession": refused, "MeshService/ServeProvider": refused,
	"MeshService/ProposeSuccessor": refused, "MeshService/CompleteRotation": refused,
	"MeshService/RelayJoin": refused, "MeshService/HandIn": refused, "MeshService/BeforeVote": refused,
	"AccessRequestService/AskForAccess": refused, "AccessRequestService/AnswerAccessRequest": refused,
	"ConsentService/ListConsents": refused, "ConsentService/EndConsent": refused,
	"ReadingService/RecordReading": refused, "AdminSessionService/BeginAdminSession": refused,
	"GrantService/UseGrant": refused, "OwnerRecoveryService/RecoverOwner": refused,

	"EnrollService/Join": elsewhere, "EnrollService/Locate": elsewhere, "EnrollService/MembershipStatus": elsewhere,
	"JoinCheckService/CheckJoin":  elsewhere,
	"AuditIngestService/Ship":     elsewhere,
	"AuditCopyService/ListRanges": elsewhere, "AuditCopyService/FetchRanges": elsewhere,
	"RestorationService/AnnounceRestore": elsewhere, "RestorationService/ReportDenials": elsewhere,
	"NodeCheckService/CheckNode": elsewhere, "NodeCheckService/CheckNetwork": elsewhere,
	"ReachabilityService/ProbeControlNodes": elsewhere,

	"NodeConnectionService/ListNodeConnections": elsewhere, "NodeConnectionService/EndNodeConnection": elsewhere,
	"NodeTrafficService/GetNodeTraffic": elsewhere,
}

func TestEveryRPCHasPrivateNodeAccessRule(t *testing.T) {
	t.Parallel()
	w := startRegions(t)
	plant, eu := w.inPlant(w.issue(private), "plant-1"), w.proxyIn("eu-west", "eu-1")

	check := func(m protoreflect.MethodDescriptor) {
		name := string(m.Parent().Name() + "/" + m.Name())
		switch d := decidedForPrivateNodes[name]; {
		case d == elsewhere, d == 0 && control.RoleOf("/iapmesh.v1."+name) != "":
		case d == 0:
			t.Errorf("%s: may a private node call it? Add it to decidedForPrivateNodes", name)
		case d == allowed:
			must.Do(t, w.call(plant.id(), name, nil))
		case m.IsStreamingClient() || m.IsStreamingServer():
			t.Errorf("%s is listed as refused, but it is a streaming RPC and no interceptor rejects streams", name)
		default:
			wantKind(t, name, w.call(plant.id(), name, nil), fault.Denied, "is private")
			must.Do(t, w.call(eu.id(), name, nil))
		}
	}

	protoregistry.GlobalFiles.RangeFilesByPackage("iapmesh.v1", func(f protoreflect.FileDescriptor) bool {
		for i := range f.Services().Len() {
			for methods, j := f.Services().Get(i).Methods(), 0; j < methods.Len(); j++ {
				check(methods.Get(j))
			}
		}
		return true
	})

	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana", apply(t, restoredYAML))))
	_, err := w.server(callerIs(plant), nil).RenewSession(t.Context(),
		&iapmeshv1.RenewSessionRequest{Host: "other.example.com"})
	wantKind(t, "a renewal on another host", err, fault.Denied, "has no route on host")
}

func TestKeyForPrivateNodesIsLimitedToItsRegionAndRoutes(t *testing.T) {
	t.Parallel()
	w := startRegions(t)
	type request = iapmeshv1.IssueKeyRequest

	eu := w.proxyIn("eu-west", "eu-1")

	for says, adjust := range map[string]func(*request){
		"specify the routes":   func(r *request) { r.RouteSelector = "" },
		"specify the region":   func(r *request) { r.Regions = nil },
		"combined with grants": func(r *request) { r.Grants = []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY} },
		"grants: at least one": func(r *request) { r.Private = false },
	} {
		wantKind(t, says, w.tryIssue(adjust), fault.Invalid, says)
	}
	wantKind(t, "a region with other nodes", w.tryIssue(func(r *request) { r.Regions = []string{"eu-west"} }),
		fault.Denied, "in region eu-west is not private")

	first := w.issue(private)
	wantKind(t, "an ordinary node", errOf2(w.tryJoin(w.boot, "px", "plant")), fault.Denied, "region plant is private")

	next, err := keyring.GenerateKey(w.pin, nil)
	must.Do(t, err)
	_, _, _, err = w.Provision.RotateKey(t.Context(), "admin/ana",
		&iapmeshv1.RotateKeyRequest{Key: first.ID(), SuccessorPublicKey: next.PublicKey()})
	must.Do(t, err)
	plant := w.inPlant(next, "plant-1")
	if !w.key(next.ID()).Private || !w.node(plant).Private || w.node(eu).Private {
		t.Error("want the successor key and its node private, and the eu-west proxy not private; at least one flag is wrong")
	}

	ordinary := w.issue(func(r *request) { r.RouteSelector = "echo" })
	wantKind(t, "rebind", errOf2(w.Provision.RebindNode(t.Context(),
		&iapmeshv1.RebindNodeRequest{Node: "plant-1", Key: ordinary.ID()})), fault.Denied, "both be private")
	wantKind(t, "add a role", errOf2(w.Provision.AddNodeRole(t.Context(),
		&iapmeshv1.AddNodeRoleRequest{Node: "plant-1", Role: iapmeshv1.Role_ROLE_AGGREGATOR})),
		fault.Invalid, "is private")
	wantKind(t, "rotator", errOf2(w.Provision.ScheduleKey(t.Context(), &iapmeshv1.ScheduleKeyRequest{
		Key: ordinary.ID(), Rotator: "plant-1", RotateEvery: durationpb.New(time.Hour)})), fault.Invalid, "is private")
}

func TestRevokingPrivateNodeRotatesOnlyItsOwnGroup(t *testing.T) {
	t.Parallel()
	w := startRegions(t)
	key := w.issue(private)
	stolen, other := w.inPlant(key, "plant-1"), w.inPlant(key, "plant-2")
	w.settled()

	before := maps.Clone(w.view().Keyring.Groups)
	for name := range before {
		if w.opens(stolen, name) != (name == plantGroup) {
			t.Errorf("the private node can decrypt group %s = %v, want true only for its own group",
				name, w.opens(stolen, name))
		}
	}

	affinity := func() []byte {
		value, err := seal.Member{Node: other.id(), Key: other.sealing}.Open(w.view().Keyring, plantGroup,
			keyring.SecretAffinity)
		must.Do(t, err)
		return value
	}
	known := affinity()

	w.revokeNode(stolen)
	waittest.Eventually(w.t, "the private node's group has a new key", func() bool { return !w.opens(stolen, plantGroup) })
	must.Do(t, w.Secrets.ReconcileGroups(t.Context(), w.view()))

	for name, group := range w.view().Keyring.Groups {
		if name != plantGroup && group.Version != before[name].Version {
			t.Errorf("recipient group %s has a new key, want only the private node's group rotated", name)
		}
	}
	if slices.Equal(known, affinity()) {
		t.Error("the affinity key is unchanged after the revocation, want a key that the revoked node does not know")
	}
}

func TestPrivateRegionNeedsOwnCopyOfSecret(t *testing.T) {
	t.Parallel()
	w := startRegions(t)
	w.inPlant(w.issue(private), "plant-1")

	wantWarning := func(when, region, want string) {
		t.Helper()
		applied, err := w.Apply(t.Context(), "admin/ana", apply(t, strings.Replace(restoredYAML, `:1"}]`,
			fmt.Sprintf(":1\", region: %q}]\nsecret_headers: {X-Token: orders}", region), 1)))
		must.Do(t, err)
		got := slices.DeleteFunc(applied.Warnings, func(s string) bool { return !strings.Contains(s, "no secret") })
		if len(got) != min(len(want), 1) || !strings.Contains(strings.Join(got, ""), want) {
			t.Errorf("%s: warnings %q, want %q", when, got, want)
		}
	}

	const command = "set secret orders --region plant --routes echo"
	wantWarning("without a copy", "plant", command)
	must.Do(t, w.setSecret("orders", []byte("for all")))
	wantWarning("with the copy for all regions", "plant", command)
	wantWarning("an upstream without a region", "", "")
}
