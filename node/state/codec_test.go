package state_test

import (
	"crypto/ed25519"
	"net/netip"
	"reflect"
	"strconv"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// filler gives every field of a record a distinct value, so that a test notices a field that a codec omits.
type filler struct{ n int }

// enumValues holds a valid value for each enumeration type.
var enumValues = map[reflect.Type]string{
	reflect.TypeFor[keyring.Role]():           string(keyring.RoleAggregator),
	reflect.TypeFor[keyring.AdminRole]():      string(keyring.Operator),
	reflect.TypeFor[keyring.KeyState]():       string(keyring.KeyRetiring),
	reflect.TypeFor[keyring.Cascade]():        string(keyring.CascadeQuarantine),
	reflect.TypeFor[keyring.NodeState]():      string(keyring.NodeExpired),
	reflect.TypeFor[keyring.SigningKind]():    string(keyring.SigningAssertion),
	reflect.TypeFor[keyring.SigningState]():   string(keyring.SigningVerifyOnly),
	reflect.TypeFor[keyring.RevocationKind](): string(keyring.RevokeSubject),

	reflect.TypeFor[keyring.RestorationKind]():  string(keyring.RestoreSurvivor),
	reflect.TypeFor[keyring.RestorationPhase](): string(keyring.RestorationAwaiting),
}

func (f *filler) fill(t *testing.T, v reflect.Value) {
	t.Helper()
	f.n++
	switch v.Type() {
	case reflect.TypeFor[time.Time]():
		v.Set(reflect.ValueOf(time.Unix(1_700_000_000+int64(f.n), int64(f.n)*1000).UTC()))
		return
	case reflect.TypeFor[ed25519.PublicKey]():
		key := make(ed25519.PublicKey, ed25519.PublicKeySize)
		key[0] = byte(f.n)
		v.Set(reflect.ValueOf(key))
		return
	case reflect.TypeFor[netip.Prefix]():
		v.Set(reflect.ValueOf(netip.PrefixFrom(netip.AddrFrom4([4]byte{10, byte(f.n), 0, 0}), 16)))
		return
	case reflect.TypeFor[revision.Revision]():
		v.Set(reflect.ValueOf(revision.Revision{Epoch: 3, Index: uint64(f.n)}))
		return
	case reflect.TypeFor[time.Duration]():
		v.SetInt(int64(f.n) * int64(time.Second))
		return
	case reflect.TypeFor[keyring.BlockedAddresses]():
		v.Set(reflect.ValueOf(keyring.BlockedAddresses("").With("okta/1", keyring.BlockedAddress{
			Email: strconv.Itoa(f.n) + "@example.com", AllProviders: true, Spared: []string{"okta/2"}})))
		return
	case reflect.TypeFor[[]byte]():
		v.SetBytes([]byte("bytes " + strconv.Itoa(f.n)))
		return
	}

	switch v.Kind() {
	case reflect.String:
		if word, ok := enumValues[v.Type()]; ok {
			v.SetString(word)
			return
		}
		v.SetString("text-" + strconv.Itoa(f.n))
	case reflect.Bool:
		v.SetBool(true)
	case reflect.Uint32, reflect.Uint64:
		v.SetUint(uint64(f.n))
	case reflect.Int64: // a time.Duration
		v.SetInt(int64(f.n))
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 2, 2))
		f.fill(t, v.Index(0))
		f.fill(t, v.Index(1))
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		f.fill(t, v.Elem())
	case reflect.Map:
		key, value := reflect.New(v.Type().Key()).Elem(), reflect.New(v.Type().Elem()).Elem()
		f.fill(t, key)
		f.fill(t, value)
		v.Set(reflect.MakeMap(v.Type()))
		v.SetMapIndex(key, value)
	case reflect.Struct:
		for i := range v.NumField() {
			f.fill(t, v.Field(i))
		}
	default:
		t.Fatalf("filler has no value for the type %s; add a case", v.Type())
	}
}

func filled[T any](t *testing.T) *T {
	t.Helper()
	v := new(T)
	new(filler).fill(t, reflect.ValueOf(v).Elem())
	return v
}

func unmarshal[M proto.Message](t *testing.T, e store.Entry, m M) M {
	t.Helper()
	if err := proto.Unmarshal(e.Value, m); err != nil {
		t.Fatal(err)
	}
	return m
}

func sameRecord(t *testing.T, what string, got, want any) {
	t.Helper()
	if diff := cmp.Diff(want, got, cmpopts.EquateComparable(netip.Prefix{})); diff != "" {
		t.Errorf("%s changed in the round trip (-before +after):\n%s", what, diff)
	}
}

func TestKeyringRecordsRoundTripThroughProtobuf(t *testing.T) {
	t.Parallel()
	key := filled[keyring.Key](t)
	gotKey, err := state.KeyOf(unmarshal(t, state.PutKey(key), &iapmeshv1.ProvisioningKey{}))
	if err != nil {
		t.Fatal(err)
	}
	sameRecord(t, "key", gotKey, key)

	node := filled[keyring.Node](t)
	gotNode, err := state.NodeOf(unmarshal(t, state.PutNode(node), &iapmeshv1.Node{}))
	if err != nil {
		t.Fatal(err)
	}
	sameRecord(t, "node", gotNode, node)

	admin := filled[keyring.Admin](t)
	sameRecord(t, "admin", state.AdminOf(unmarshal(t, state.PutAdmin(admin), &iapmeshv1.Admin{})), admin)

	signing := filled[keyring.SigningKey](t)
	sameRecord(t, "signing key", state.SigningKeyOf(unmarshal(t, state.PutSigningKey(signing),
		&iapmeshv1.SigningKey{}), signing.Revision), signing)

	revocation := filled[keyring.Revocation](t)
	sameRecord(t, "revocation", state.RevocationOf(unmarshal(t, state.PutRevocation(revocation),
		&iapmeshv1.Revocation{}), revocation.Revision), revocation)

	group := filled[keyring.RecipientGroup](t)
	group.Wraps = group.Wraps[:1]
	apart, err := state.WrapsOf(state.PutWraps(group.Name, group.Version, group.Wraps))
	if err != nil {
		t.Fatal(err)
	}
	sameRecord(t, "wraps", &apart, &group.Wraps)
	group.Wraps[0].Apart = false
	sameRecord(t, "recipient group",
		state.RecipientGroupOf(unmarshal(t, state.PutRecipientGroup(group), &iapmeshv1.RecipientGroup{})), group)

	secret := filled[keyring.Secret](t)
	sameRecord(t, "secret", state.SecretOf(unmarshal(t, state.PutSecret(secret), &iapmeshv1.Secret{})), secret)
}

// Zero values must stay zero: a zero time must not become 1970, and an empty state must not become the
// first enum value.
func TestZeroValuesSurviveRoundTrip(t *testing.T) {
	t.Parallel()
	public := make(ed25519.PublicKey, ed25519.PublicKeySize)
	key, err := state.KeyOf(state.KeyProto(&keyring.Key{PublicKey: public}))
	if err != nil || !key.NotBefore.IsZero() || !key.GraceUntil.IsZero() || key.State != "" ||
		key.Cascade != "" || len(key.Grants) != 0 {
		t.Errorf("KeyOf = %+v, error %v; want zero times, state, cascade and grants", key, err)
	}

	if r := state.RevocationOf(state.RevocationProto(&keyring.Revocation{}),
		revision.Revision{}); !r.ExpiresAt.IsZero() {
		t.Errorf("RevocationOf = %+v, want a zero ExpiresAt so that it is not pruned", r)
	}
}

// An enum value that this version does not know becomes the empty string, which no lifecycle accepts.
func TestUnknownEnumValuesAreDropped(t *testing.T) {
	t.Parallel()
	if s := state.NodeStateOf(99); s != "" || (&keyring.Node{State: s}).Trusted() {
		t.Errorf("NodeStateOf(99) = %q, want an empty, untrusted state", s)
	}
	if r := state.RolesOf([]iapmeshv1.Role{99, iapmeshv1.Role_ROLE_PROXY}); len(r) != 1 ||
		r[0] != keyring.RoleProxy {
		t.Errorf("RolesOf(99, proxy) = %v, want only proxy", r)
	}
}

func TestMalformedKeyAndNodeRecordsAreRejected(t *testing.T) {
	t.Parallel()
	if _, err := state.KeyOf(&iapmeshv1.ProvisioningKey{PublicKey: make([]byte, 31)}); err == nil {
		t.Error("KeyOf accepted a public key of 31 bytes, want an error")
	}
	if _, err := state.KeyOf(&iapmeshv1.ProvisioningKey{PublicKey: make([]byte, 32),
		SourceCidrs: []string{"10.0.0.0/99"}}); err == nil {
		t.Error("KeyOf accepted an invalid source range, which would admit nodes from anywhere; want an error")
	}
	if _, err := state.NodeOf(&iapmeshv1.Node{}); err == nil {
		t.Error("NodeOf accepted a node without a public key, want an error")
	}
}

// authority returns a real root CA, because the view's certificate pool needs a valid certificate.
func authority(t testing.TB) *keyring.Authority {
	t.Helper()
	a, _, err := keyring.NewAuthority(nil, time.Unix(1_700_000_000, 0).UTC(), "mesh.test")
	if err != nil {
		t.Fatal(err)
	}
	return &a
}

func TestAuthorityRoundTripsThroughProtobuf(t *testing.T) {
	t.Parallel()
	at := time.Unix(1_700_000_000, 0).UTC()
	first, firstKey, err := keyring.NewAuthority(nil, at, "mesh.test")
	if err != nil {
		t.Fatal(err)
	}
	next, nextKey, err := keyring.NewAuthority(nil, at, "mesh.test")
	if err != nil {
		t.Fatal(err)
	}

	changed, err := keyring.PrepareAuthority(map[string]*keyring.Authority{first.Serial: &first},
		keyring.AuthorityKeys{first.Serial: firstKey, next.Serial: nextKey}, next, at)
	if err != nil {
		t.Fatal(err)
	}

	a := &changed[0]
	a.RetiredAt, a.Revision = at.Add(time.Hour), revision.Revision{Epoch: 3, Index: 4}
	got, err := state.AuthorityOf(unmarshal(t, state.PutAuthority(a), &iapmeshv1.Authority{}), a.Revision)
	if err != nil || !got.Certificate.Equal(a.Certificate) || len(got.CrossCertificates) != 1 ||
		!got.CrossCertificates[0].Equal(a.CrossCertificates[0]) {
		t.Fatalf("AuthorityOf = %+v, error %v; want the same certificate and cross certificate", got, err)
	}
	sameRecord(t, "authority", withoutCertificates(got), withoutCertificates(a))

	for name, p := range map[string]*iapmeshv1.Authority{
		"a certificate":       {Serial: "1", Certificate: []byte("x")},
		"a cross certificate": {Serial: "1", Certificate: first.Certificate.Raw, CrossCertificates: [][]byte{{1}}},
	} {
		if _, err := state.AuthorityOf(p, revision.Revision{}); err == nil {
			t.Errorf("AuthorityOf accepted %s that cannot be parsed, want an error", name)
		}
	}
}

// withoutCertificates returns a copy of an authority without its certificates, which are compared
// separately.
func withoutCertificates(a *keyring.Authority) keyring.Authority {
	b := *a
	b.Certificate, b.CrossCertificates = nil, nil
	return b
}

func TestGossipRingRoundTripsThroughProtobuf(t *testing.T) {
	t.Parallel()
	for _, phase := range []keyring.RingPhase{keyring.RingStable, keyring.RingInstall, keyring.RingUse} {
		ring := filled[keyring.GossipRing](t)
		ring.Phase = phase
		got := state.GossipRingOf(unmarshal(t, state.PutGossipRing(*ring), &iapmeshv1.GossipRing{}), ring.Revision)
		sameRecord(t, "ring", got, *ring)
	}
}
