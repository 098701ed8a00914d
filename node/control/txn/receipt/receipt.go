// Package receipt lets the leader recognize a retry of an administrator's call, even after a failover. The
// commit that makes a change also stores a receipt, which holds the call's result under a key derived from
// the request, its ID and its caller. See docs/decisions/0127-a-retry-finds-its-receipt.md.
//
// A handler calls [Complete] or [Checkpoint] in the decide function of its commit, and package txn adds the
// receipt to that commit. All functions do nothing if the context has no [Call], as in a leader task.
//
// A receipt is encrypted, and cannot be decrypted without the request ID. If two attempts of a call run
// concurrently, only one commits a receipt. A receipt never makes a commit too large.
package receipt

import (
	"context"
	"crypto/cipher"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"
	"sync"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/state"
)

const (
	minID, maxID = 16, 128
	// maxResult limits the size of the encoded result in a receipt.
	maxResult = 128 << 10
	// overhead is an upper bound on the bytes that the key and the encryption add to a result.
	overhead = 128
)

// Receipt kinds, stored in the first byte of the plaintext. The length-prefixed result and attachment follow.
const (
	checkpoint byte = iota + 1
	complete
)

// contents is a decrypted receipt.
type contents struct {
	kind               byte
	result, attachment []byte
}

func (c contents) encode() []byte {
	return protowire.AppendBytes(protowire.AppendBytes([]byte{c.kind}, c.result), c.attachment)
}

func parseContents(plain []byte) (c contents) {
	if len(plain) == 0 {
		return c
	}

	c.kind = plain[0]
	result, n := protowire.ConsumeBytes(plain[1:])
	if n > 0 {
		c.result = result
		c.attachment, _ = protowire.ConsumeBytes(plain[1+n:])
	}
	return c
}

// ErrOvertaken aborts an attempt when another attempt of the same call has committed first.
var ErrOvertaken = fault.New(fault.Unavailable, "an earlier attempt of this call has committed: try again")

// Request identifies a call.
type Request struct {
	ID     string // from rpc.RequestIDHeader
	Caller string
	Method string // such as "/iapmesh.v1.KeyService/RotateKey"
	// Message is part of the call's identity, so that a client that reuses an ID cannot get the response to a
	// different change.
	Message proto.Message
}

// Call is one attempt of an RPC. Its commits must not overlap.
type Call struct {
	// Act calls stage, which prepares a receipt, and then commits only that receipt, as txn.Writer.Act does. It
	// is required for [Save].
	Act func(ctx context.Context, stage func()) error

	key      string
	aead     cipher.AEAD
	response protoreflect.MessageType

	mu          sync.Mutex
	earlier     contents       // contents of the receipt that Load found
	foundAt     store.Revision // revision of that receipt
	known       store.Revision // revision of the receipt last loaded or written by this attempt
	kind        byte           // kind of the receipt staged for the next commit; 0 if none
	results     []proto.Message
	attachments []proto.Message
	changed     bool
}

// New returns a Call for one attempt of r. It returns Invalid for a malformed ID or an unknown method.
func New(r Request) (*Call, error) {
	if len(r.ID) < minID || len(r.ID) > maxID {
		return nil, fault.New(fault.Invalid, "request ID: %d bytes, expected %d to %d", len(r.ID), minID, maxID)
	}

	name := strings.ReplaceAll(strings.TrimPrefix(r.Method, "/"), "/", ".")
	found, _ := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(name))
	method, ok := found.(protoreflect.MethodDescriptor)
	if !ok {
		return nil, fault.New(fault.Invalid, "request ID: unknown method %.100q", r.Method)
	}
	response, err := protoregistry.GlobalTypes.FindMessageByName(method.Output().FullName())
	if err != nil {
		return nil, fmt.Errorf("find the response type of %s: %w", r.Method, err)
	}

	message, err := proto.MarshalOptions{Deterministic: true}.Marshal(r.Message)
	if err != nil {
		return nil, fault.New(fault.Invalid, "encode the request: %w", err)
	}

	secret := fmt.Appendf(nil, "%q %q %q %x", r.ID, r.Caller, r.Method, sha256.Sum256(message))
	aead, err := derive.Cipher(secret, "iapmesh receipt")
	if err != nil {
		return nil, fmt.Errorf("derive the key of a receipt: %w", err)
	}
	sum := sha256.Sum256(secret)
	return &Call{key: state.PrefixReceipt + hex.EncodeToString(sum[:16]), aead: aead, response: response}, nil
}

type callKey struct{}

// WithCall returns the context for the call's handler.
func WithCall(ctx context.Context, c *Call) context.Context {
	return context.WithValue(ctx, callKey{}, c)
}

// From returns the Call in ctx, or nil if the caller sent no request ID.
func From(ctx context.Context) *Call {
	c, _ := ctx.Value(callKey{}).(*Call)
	return c
}

// Complete marks the commit that is being prepared as the call's last step. A retry of the call then gets the
// stored response, with an up-to-date rollout, without reaching the handler. Complete stores the first
// response that has the method's response type and fits in the commit, or an empty response if none does.
func Complete(ctx context.Context, responses ...proto.Message) {
	if c := From(ctx); c != nil {
		c.stage(complete, responses)
	}
}

// Checkpoint is like [Complete], for a handler that has more to do after the commit. A retry reaches the
// handler, which must call [Earlier] and skip the completed work. The result can be any message.
func Checkpoint(ctx context.Context, results ...proto.Message) {
	if c := From(ctx); c != nil {
		c.stage(checkpoint, results)
	}
}

// Attach adds details to the [Checkpoint] of the commit being decided. It stores the first attachment that
// fits.
func Attach(ctx context.Context, attachments ...proto.Message) {
	if c := From(ctx); c != nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.attachments = attachments
	}
}

// Attached reports whether an earlier attempt has attached a message to its checkpoint, and decodes it.
func Attached(ctx context.Context, into proto.Message) bool {
	c := From(ctx)
	if c == nil {
		return false
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.earlier.attachment) > 0 && proto.Unmarshal(c.earlier.attachment, into) == nil
}

// Save commits a [Checkpoint] on its own, for a call whose effect is outside the replicated state.
func Save(ctx context.Context, result proto.Message) error {
	c := From(ctx)
	if c == nil {
		return nil
	}

	c.MarkChanged()
	return c.Act(ctx, func() { Checkpoint(ctx, result) })
}

// Earlier reports whether an earlier attempt committed a [Checkpoint], and at which revision. If result is
// not nil, the checkpoint is decoded into it.
func Earlier(ctx context.Context, result proto.Message) (store.Revision, bool) {
	c := From(ctx)
	if c == nil {
		return store.Revision{}, false
	}
	return c.decode(checkpoint, result)
}

// Response returns the stored response and its revision if an earlier attempt completed the call.
func (c *Call) Response() (proto.Message, store.Revision, bool) {
	response := c.response.New().Interface()
	at, ok := c.decode(complete, response)
	return response, at, ok
}

func (c *Call) decode(kind byte, into proto.Message) (store.Revision, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.earlier.kind != kind {
		return store.Revision{}, false
	}

	if into != nil {
		_ = proto.Unmarshal(c.earlier.result, into) // the change was made even if its result is unreadable
	}
	return c.foundAt, true
}

// Load reads the stored receipt, and reports whether it found one that this attempt had not seen before.
func (c *Call) Load(ctx context.Context, r store.Reader) (bool, error) {
	e, err := r.Get(ctx, c.key)
	if fault.Is(err, fault.NotFound) {
		return false, nil
	}
	if err != nil {
		return false, fmt.Errorf("read the receipt: %w", err)
	}

	var sealed wrapperspb.BytesValue
	if err := proto.Unmarshal(e.Value, &sealed); err != nil {
		return false, fault.New(fault.Internal, "decode %s: %w", c.key, err)
	}
	plain, err := c.aead.Open(nil, nil, sealed.Value, nil)
	if err != nil {
		return false, fault.New(fault.Internal, "decrypt %s: %w", c.key, err)
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	fresh := e.Revision != c.known
	c.earlier, c.foundAt, c.known, c.changed = parseContents(plain), e.Revision, e.Revision, true
	return fresh, nil
}

func (c *Call) stage(kind byte, results []proto.Message) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.kind, c.results = kind, results
}

// Key returns the receipt's key in the state.
func (c *Call) Key() string { return c.key }

// Check returns [ErrOvertaken] if stored is a receipt that this attempt has not seen. stored may be nil.
func (c *Call) Check(stored *store.Entry) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if stored != nil && stored.Revision != c.known {
		return ErrOvertaken
	}
	return nil
}

// Take returns and clears the staged receipt, if any. The result is omitted if the receipt would exceed room
// bytes.
func (c *Call) Take(room int) (store.Entry, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	kind, results, attachments := c.kind, c.results, c.attachments
	c.kind, c.results, c.attachments = 0, nil, nil
	if kind == 0 {
		return store.Entry{}, false
	}

	if kind == complete {
		results = slices.DeleteFunc(slices.Clone(results), func(m proto.Message) bool {
			return m.ProtoReflect().Descriptor() != c.response.Descriptor()
		})
	}
	room = min(maxResult, room-overhead)
	result := firstThatFits(results, room)
	plain := contents{kind, result, firstThatFits(attachments, room-len(result))}.encode()

	value, _ := proto.Marshal(wrapperspb.Bytes(c.aead.Seal(nil, nil, plain, nil))) // encoding bytes cannot fail
	return store.Entry{Key: c.key, Value: value}, true
}

func firstThatFits(messages []proto.Message, room int) []byte {
	for _, m := range messages {
		if proto.Size(m) > room {
			continue
		}
		if encoded, err := proto.Marshal(m); err == nil {
			return encoded
		}
	}
	return nil
}

// Stored records that this attempt committed a receipt at the given revision.
func (c *Call) Stored(at store.Revision) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.known = at
}

// MarkChanged records that the call may have changed something.
func (c *Call) MarkChanged() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.changed = true
}

// Changed reports whether the call may have changed something, as far as this node knows.
func (c *Call) Changed() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.changed
}
