// Package receipt lets the leader recognize the retry of an administrator's call, even after a failover. The
// commit that makes a change also stores a receipt: the call's result, under a key that is derived from the
// request, its ID and its caller. See docs/decisions/0127-a-retry-finds-its-receipt.md.
//
// A handler calls [Complete] or [Checkpoint] in the decide function of its commit, and package txn adds the
// receipt to that commit. All functions do nothing if the context has no [Call], as in a leader task.
//
// Invariants. A receipt is encrypted, and only the request ID opens it. Of two concurrent attempts of a call,
// only one commits a receipt. A receipt never makes a commit too large.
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
	// maxResult limits the encoded result in a receipt.
	maxResult = 128 << 10
	// overhead is more than the key and the encryption add to a result.
	overhead = 128
)

// The first byte of a receipt's plaintext. The result and the attachment follow, each with its length.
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

// ErrOvertaken stops an attempt when another attempt of the same call has committed first.
var ErrOvertaken = fault.New(fault.Unavailable, "an earlier attempt of this call has committed: try again")

// Request identifies a call.
type Request struct {
	ID     string // from rpc.RequestIDHeader
	Caller string
	Method string // such as "/iapmesh.v1.KeyService/RotateKey"
	// Message is part of the identity, so that a client which reuses an ID cannot get the response to another
	// change.
	Message proto.Message
}

// Call is one attempt of a call. Its commits must not overlap.
type Call struct {
	// Act commits only the receipt that stage describes, as txn.Writer.Act does. [Save] needs it.
	Act func(ctx context.Context, stage func()) error

	key      string
	aead     cipher.AEAD
	response protoreflect.MessageType

	mu          sync.Mutex
	earlier     contents       // of the receipt that Load has found
	foundAt     store.Revision // of that receipt
	known       store.Revision // of the receipt that this attempt has last loaded or written
	kind        byte           // of the receipt for the next commit; 0 if there is none
	results     []proto.Message
	attachments []proto.Message
	changed     bool
}

// New prepares an attempt. The error is Invalid for a malformed ID or an unknown method.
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

// From returns the call of a context, or nil if the caller has sent no request ID.
func From(ctx context.Context) *Call {
	c, _ := ctx.Value(callKey{}).(*Call)
	return c
}

// Complete declares that the commit being decided completes the call. A retry then gets the response, with a
// current rollout, and does not reach the handler. The first response that has the method's type and fits
// into the commit is stored, or else an empty one.
func Complete(ctx context.Context, responses ...proto.Message) {
	if c := From(ctx); c != nil {
		c.stage(complete, responses)
	}
}

// Checkpoint is [Complete] for a handler that has more to do after the commit. A retry reaches the handler,
// which must call [Earlier] and skip what is done. The result can be any message.
func Checkpoint(ctx context.Context, results ...proto.Message) {
	if c := From(ctx); c != nil {
		c.stage(checkpoint, results)
	}
}

// Attach adds details to the [Checkpoint] of the commit being decided: the first of the messages that fits.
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

// Save commits a [Checkpoint] by itself, for a call whose effect is outside the state.
func Save(ctx context.Context, result proto.Message) error {
	c := From(ctx)
	if c == nil {
		return nil
	}

	c.MarkChanged()
	return c.Act(ctx, func() { Checkpoint(ctx, result) })
}

// Earlier reports whether an earlier attempt has committed a [Checkpoint], and at which revision. It decodes
// the checkpoint into result, unless that is nil.
func Earlier(ctx context.Context, result proto.Message) (store.Revision, bool) {
	c := From(ctx)
	if c == nil {
		return store.Revision{}, false
	}
	return c.decode(checkpoint, result)
}

// Response returns the response if an earlier attempt has completed the call, and its revision.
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

// Load reads the receipt, and reports whether it is new to this attempt.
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

// Check returns [ErrOvertaken] if the stored receipt, which may be nil, is new to this attempt.
func (c *Call) Check(stored *store.Entry) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if stored != nil && stored.Revision != c.known {
		return ErrOvertaken
	}
	return nil
}

// Take returns the receipt that the last decision has asked for, if any, and forgets it. The result is left
// out if the receipt would exceed room, which is in bytes.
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

	value, _ := proto.Marshal(wrapperspb.Bytes(c.aead.Seal(nil, nil, plain, nil))) // bytes always encode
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

// Stored notes that this attempt has committed a receipt.
func (c *Call) Stored(at store.Revision) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.known = at
}

// MarkChanged notes that the call may have changed something.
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
