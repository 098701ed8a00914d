package state

import (
	"cmp"
	"encoding/hex"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// builder builds each View from the previous View and a change. The maps of a published view are never
// modified: each map that a change affects is first cloned, once per change.
type builder struct {
	contents    keyring.Contents
	snapshot    *keyring.Snapshot // keyring of the last view
	manifest    *iapmeshv1.Manifest
	manifestAt  store.Revision
	manifestErr error                        // error from decoding the manifest
	blobs       map[string]resource.Document // by path
	blobErrs    map[string]error             // errors from decoding blobs, by path
	config      *resource.Configuration
	configErr   error // non-nil if the newest manifest could not be applied
	regions     []string
	problems    []error
	requests    *accessRequests
	webhooks    *webhooks
	deviceCRLs  map[string]*iapmeshv1.DeviceCRL
	cutoffs     cutoffShards
	nameIDs     *iapmeshv1.NameIDDefaults
	wraps       wrapRecords
	unusedWraps []WrapPath

	adminSessions map[string]*iapmeshv1.AdminSession

	expected *atomic.Pointer[resource.Configuration] // see Source.Expect; may be nil

	format             *iapmeshv1.StateFormat
	formatErr          error             // if not nil, this binary must not use the state at all
	unknownRevocations map[string]string // kinds of unrecognized revocations, by path
}

func (b *builder) takeProblems() []error {
	p := b.problems
	b.problems = nil
	return p
}

// apply applies a change and returns the resulting view.
func (b *builder) apply(c store.Change) *View {
	if c.Reset || b.blobs == nil {
		*b = builder{config: b.config, expected: b.expected, blobs: map[string]resource.Document{},
			blobErrs: map[string]error{}, unknownRevocations: map[string]string{}, snapshot: &keyring.Snapshot{}}
	}

	b.contents = cloneTouched(b.contents, c.Entries)
	recompile := c.Reset || b.config == nil
	for _, e := range c.Entries {
		// A new blob alone needs no recompilation, because it is written before the manifest that refers to it.
		if e.Key == PathManifest || (strings.HasPrefix(e.Key, PrefixBlob) && b.configErr != nil) {
			recompile = true
		}
		if err := b.record(e); err != nil {
			b.problems = append(b.problems, err)
		}
	}

	b.applyWraps(c.Entries)
	requests, problems := b.requests.after(c.Entries)
	b.requests, b.problems = requests, append(b.problems, problems...)
	b.webhooks, problems = b.webhooks.orNone().after(c.Entries)
	b.problems = append(b.problems, problems...)
	b.deviceCRLs, problems = recordsAfter(b.deviceCRLs, c.Entries, PrefixDeviceCRL, (*iapmeshv1.DeviceCRL).GetCa)
	b.problems = append(b.problems, problems...)
	b.adminSessions, problems = recordsAfter(b.adminSessions, c.Entries, PrefixAdminSession,
		(*iapmeshv1.AdminSession).GetId)
	b.problems = append(b.problems, problems...)
	b.applyCutoffs(c.Entries)

	b.snapshot = b.snapshot.Next(c.Revision, b.contents)
	if regions := b.snapshot.Regions(); !slices.Equal(regions, b.regions) {
		b.regions, recompile = regions, true
	}
	if recompile {
		b.recompile()
	}

	return &View{Revision: c.Revision, Keyring: b.snapshot,
		Config: b.config, Problem: b.problem(), format: b.format, requests: b.requests, nameIDs: b.nameIDs,
		webhooks: b.webhooks, ConfigRevision: b.manifestAt, unusedWraps: b.unusedWraps, deviceCRLs: b.deviceCRLs,
		adminSessions: b.adminSessions, cutoffs: b.cutoffs, Manifest: b.manifest}
}

// recompile compiles the manifest and makes it the current configuration. On failure it sets configErr, and
// the previous configuration stays in the view for the leader's schedules but is not used to authorize
// requests.
func (b *builder) recompile() {
	var config *resource.Configuration
	if config, b.configErr = b.compile(); b.configErr == nil {
		b.config = config
	} else if b.config == nil {
		b.config, _ = resource.Compile(nil, b.regions) // an empty configuration denies every request
	}
}

// compile compiles the manifest's resources.
func (b *builder) compile() (*resource.Configuration, error) {
	if b.manifestErr != nil {
		return nil, b.manifestErr
	}
	docs, err := b.documents()
	if err != nil {
		return nil, err
	}
	base := b.config
	if b.expected != nil {
		base = cmp.Or(b.expected.Swap(nil), base)
	}
	return base.Recompile(docs, b.regions)
}

func (b *builder) documents() ([]resource.Document, error) {
	docs := make([]resource.Document, 0, len(b.manifest.GetEntries()))
	path := []byte(PrefixBlob) // as from BlobPath, but without an allocation for each entry
	for _, e := range b.manifest.GetEntries() {
		if len(e.Hash) != 32 {
			return nil, fault.New(fault.Internal, "manifest: %s/%s: its hash has %d bytes", e.Kind, e.Name,
				len(e.Hash))
		}

		path = hex.AppendEncode(path[:len(PrefixBlob)], e.Hash)
		if err := b.blobErrs[string(path)]; err != nil {
			return nil, fault.New(fault.Internal, "%w (a newer iapmesh may have written it)", err)
		}
		doc, ok := b.blobs[string(path)]
		if !ok {
			return nil, fault.New(fault.Internal, "manifest: %s/%s: its blob is missing or damaged", e.Kind,
				e.Name)
		}

		if ref := doc.Ref(); ref.Kind != e.Kind || ref.Name != e.Name {
			return nil, fault.New(fault.Internal, "manifest: %s/%s: its blob is %s", e.Kind, e.Name, ref)
		}

		doc.ConventionalEndpoints = e.ConventionalEndpoints
		docs = append(docs, doc)
	}
	return docs, nil
}

// cloneTouched clones the maps that entries will change.
func cloneTouched(c keyring.Contents, entries []store.Entry) keyring.Contents {
	touched := map[string]bool{}
	for _, e := range entries {
		kind, _, _ := strings.Cut(e.Key, "/")
		touched[kind+"/"] = true
	}

	c.Keys = cloneIf(touched[PrefixKey], c.Keys)
	c.Nodes = cloneIf(touched[PrefixNode], c.Nodes)
	c.Former = cloneIf(touched[PrefixFormer], c.Former)
	c.Admins = cloneIf(touched[PrefixAdmin], c.Admins)
	c.SigningKeys = cloneIf(touched[PrefixSigningKey], c.SigningKeys)
	c.Authorities = cloneIf(touched[PrefixAuthority], c.Authorities)
	c.Groups = cloneIf(touched[PrefixRecipientGroup] || touched[PrefixWrap], c.Groups)
	c.Secrets = cloneIf(touched[PrefixSecret], c.Secrets)
	c.Lifted = cloneIf(touched[PrefixLifted], c.Lifted)

	if touched[PrefixRevocation] {
		revocations := keyring.NoRevocations()
		for kind, values := range c.Revocations {
			revocations[kind] = maps.Clone(values)
		}
		c.Revocations = revocations
	}
	return c
}

func cloneIf[V any](touched bool, m map[string]V) map[string]V {
	switch {
	case !touched:
		return m
	case m == nil:
		return map[string]V{}
	}
	return maps.Clone(m)
}

// record applies one entry. An entry that cannot be decoded is omitted, so whatever it would have allowed is
// denied.
func (b *builder) record(e store.Entry) error {
	if e.Key == PathManifest {
		b.manifest, b.manifestErr, b.manifestAt = &iapmeshv1.Manifest{}, nil, e.Revision
		if !e.Deleted {
			b.manifestErr = decode(e, b.manifest)
		}
		return b.manifestErr
	}

	kind, rest, nested := strings.Cut(e.Key, "/")
	if !nested {
		return nil
	}
	switch kind + "/" {
	case PrefixKey:
		return record(b.contents.Keys, rest, e, KeyOf, (*iapmeshv1.ProvisioningKey).GetId)
	case PrefixNode:
		return record(b.contents.Nodes, rest, e, NodeOf, (*iapmeshv1.Node).GetId)
	case PrefixFormer:
		return record(b.contents.Former, rest, e, FormerOf, (*iapmeshv1.Node).GetId)
	case PrefixAdmin:
		return record(b.contents.Admins, rest, e, adminOf, (*iapmeshv1.Admin).GetId)
	case PrefixAuthority:
		return record(b.contents.Authorities, rest, e,
			func(p *iapmeshv1.Authority) (*keyring.Authority, error) { return AuthorityOf(p, e.Revision) },
			(*iapmeshv1.Authority).GetSerial)
	case PrefixRecipientGroup:
		return record(b.contents.Groups, rest, e, noErr(RecipientGroupOf), (*iapmeshv1.RecipientGroup).GetName)
	case PrefixSecret:
		return record(b.contents.Secrets, rest, e, noErr(SecretOf),
			func(p *iapmeshv1.Secret) string { return p.RecipientGroup + "/" + p.Name })
	case PrefixSigningKey:
		return record(b.contents.SigningKeys, rest, e,
			func(p *iapmeshv1.SigningKey) (*keyring.SigningKey, error) { return SigningKeyOf(p, e.Revision), nil },
			(*iapmeshv1.SigningKey).GetKid)
	case PrefixRevocation:
		return b.revocation(rest, e)
	case PrefixLifted:
		return b.lifted(rest, e)
	case PrefixBlob:
		return b.blob(e)
	case "meta/":
		return b.meta(e)
	}
	// Ignore record kinds from newer releases. Unless such a kind is optional, meta/format lists its feature.
	return nil
}

// message is a pointer to a protobuf struct.
type message[T any] interface {
	*T
	proto.Message
}

func noErr[P, D any](f func(P) D) func(P) (D, error) {
	return func(p P) (D, error) { return f(p), nil }
}

func record[T any, P message[T], D any](
	into map[string]D, id string, e store.Entry, convert func(P) (D, error), named func(P) string,
) error {
	delete(into, id) // delete first, so that an undecodable entry fails closed
	if e.Deleted {
		return nil
	}

	p := P(new(T))
	if err := decode(e, p); err != nil {
		return err
	}
	if name := named(p); name != id {
		return fault.New(fault.Internal, "decode %s: the record belongs to %.80q", e.Key, name)
	}

	d, err := convert(p)
	if err != nil {
		return fmt.Errorf("decode %s: %w", e.Key, err)
	}

	into[id] = d
	return nil
}

func (b *builder) revocation(rest string, e store.Entry) error {
	kind, value, _ := strings.Cut(rest, "/")
	values := b.contents.Revocations[keyring.RevocationKind(kind)]
	if values == nil {
		if e.Deleted {
			delete(b.unknownRevocations, e.Key)
			return nil
		}
		b.unknownRevocations[e.Key] = kind
		return fault.New(fault.Internal, "revocation of unknown kind %q", kind)
	}

	if e.Deleted {
		delete(values, value)
		return nil
	}

	var p iapmeshv1.Revocation
	if err := decode(e, &p); err != nil {
		// Fail closed: treat an undecodable revocation as a block on the value in its path, for every session.
		values[value] = &keyring.Revocation{Kind: keyring.RevocationKind(kind), Value: value, Block: true,
			Revision: e.Revision}
		return err
	}

	r := RevocationOf(&p, e.Revision)
	// The path is authoritative, so the revocation applies even if the record disagrees with it.
	r.Kind, r.Value = keyring.RevocationKind(kind), value
	values[value] = r
	return nil
}

func (b *builder) lifted(key string, e store.Entry) error {
	delete(b.contents.Lifted, key)
	if e.Deleted {
		return nil
	}
	var p iapmeshv1.Revocation
	if err := decode(e, &p); err != nil {
		return err
	}
	b.contents.Lifted[key] = Time(p.At)
	return nil
}

func (b *builder) blob(e store.Entry) error {
	delete(b.blobs, e.Key)
	delete(b.blobErrs, e.Key)
	if e.Deleted {
		return nil
	}

	var p iapmeshv1.Resource
	if err := decode(e, &p); err != nil {
		return err
	}

	doc, err := resource.FromJSON(resource.Ref{Kind: p.Kind, Name: p.Name}, p.Spec, p.Source)
	if err != nil {
		b.blobErrs[e.Key] = err
		return fmt.Errorf("decode %s: %w", e.Key, err)
	}

	if BlobPath(doc.Hash) != e.Key {
		return fault.New(fault.Internal, "%s contains %s, whose hash is %x", e.Key, doc.Ref(), doc.Hash)
	}
	b.blobs[e.Key] = doc
	return nil
}

func (b *builder) meta(e store.Entry) error {
	if e.Key == PathGossipRing {
		var p iapmeshv1.GossipRing
		b.contents.GossipRing = keyring.GossipRing{}
		if e.Deleted {
			return nil
		}
		if err := decode(e, &p); err != nil {
			return err
		}
		b.contents.GossipRing = GossipRingOf(&p, e.Revision)
		return nil
	}

	if e.Key == PathRestoration {
		return b.restoration(e)
	}
	if e.Key == PathFormat {
		return b.readFormat(e)
	}
	if e.Key == PathNameIDDefaults {
		return b.readNameIDDefaults(e)
	}
	if e.Key != PathMesh || e.Deleted {
		return nil
	}

	var p iapmeshv1.Mesh
	err := decode(e, &p)
	if err == nil {
		b.contents.Mesh, err = MeshOf(&p)
	}
	return err
}
