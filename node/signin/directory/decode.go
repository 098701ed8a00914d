package directory

import (
	"errors"
	"slices"
	"time"
	"unique"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A control node decodes every record at startup. proto.Unmarshal would allocate dozens of objects for each,
// and an Entry keeps few of them, so this file reads the wire format directly. Tests compare the two for
// every field.

// maxInterned bounds a Decoder's cache of strings that many records share, such as group names.
const maxInterned = 1 << 16

var errMalformed = errors.New("malformed record")

// Envelope is a StoredSignIn whose slices point into the stored value.
type Envelope struct {
	NodeID, Sealed []byte
	EndsAt         time.Time
}

// DecodeEnvelope decodes a StoredSignIn without copying it.
func DecodeEnvelope(value []byte) (Envelope, error) {
	var (
		r      wireReader
		out    Envelope
		endsAt timestamppb.Timestamp
	)
	r.fields(value, func(number protowire.Number, data []byte, _ uint64) {
		switch number {
		case 1:
			out.NodeID = data
		case 2:
			r.timestamp(data, &endsAt)
		case 3:
			out.Sealed = data
		}
	})

	out.EndsAt = endsAt.AsTime()
	return out, r.err
}

// Decoder converts decrypted records to entries. The zero value is ready to use. It is not safe for
// concurrent use.
type Decoder struct {
	wireReader
	interned map[string]unique.Handle[string]

	// The remaining fields describe the current record, and are reused for the next.
	messages             messages
	checkable, hasGroups bool
	groups               []unique.Handle[string]
	text                 []byte // the values of textFields, concatenated
	textFields           []textField
}

// messages are the parts of a SignIn that NewEntry does not keep.
type messages struct {
	signIn                                     iapmeshv1.SignIn
	identity                                   iapmeshv1.UserIdentity
	revision                                   iapmeshv1.Revision
	signedIn, checked, providerEnded, authTime timestamppb.Timestamp
	tokensEnd                                  timestamppb.Timestamp
}

type textField struct {
	target *string
	size   int
}

// Decode is like NewEntry, but takes a marshaled SignIn. The entry does not retain plain.
func (d *Decoder) Decode(kind Kind, id string, plain []byte) (*Entry, error) {
	*d = Decoder{interned: d.interned, groups: d.groups[:0], text: d.text[:0], textFields: d.textFields[:0]}
	d.signIn(kind, plain)
	if d.err != nil {
		return nil, d.err
	}

	// One allocation for all strings also saves cache misses in scans and in garbage collection.
	text := string(d.text)
	for _, f := range d.textFields {
		*f.target, text = text[:f.size], text[f.size:]
	}

	e := NewEntry(kind, id, &d.messages.signIn)
	e.Checkable, e.HasGroups = d.checkable, e.HasGroups || d.hasGroups
	if len(d.groups) > 0 {
		e.details.groups = slices.Clone(d.groups)
	}
	return e, nil
}

func (d *Decoder) signIn(kind Kind, message []byte) {
	m, in := &d.messages, &d.messages.signIn
	in.Identity, in.Revision = &m.identity, &m.revision

	d.fields(message, func(number protowire.Number, data []byte, n uint64) {
		switch number {
		case 3:
			d.identity(kind, data)
		case 4:
			d.revision(data, in.Revision)
		case 5:
			in.SignedInAt = d.timestamp(data, &m.signedIn)
		case 6:
			in.CheckedAt = d.timestamp(data, &m.checked)
		case 7, 11: // refresh_token, api_token
			d.checkable = true
		case 8:
			in.NodeId = d.intern(data).Value()
		case 9:
			d.setText(&in.SourceAddress, data)
		case 10:
			d.setText(&in.ProviderSession, data)
		case 12:
			d.setText(&in.Browser, data)
		case 15:
			grant := new(iapmeshv1.StoredGrant)
			if err := proto.Unmarshal(data, grant); err != nil {
				d.err = err
			}
			in.Grants = append(in.Grants, grant)
		case 16:
			in.ProviderEndedAt = d.timestamp(data, &m.providerEnded)
		case 17:
			in.Administrative = n != 0
		case 18:
			in.AuthTimeSigned = n != 0
		case 19:
			in.TokensEndAt = d.timestamp(data, &m.tokensEnd)
		}
	})
}

func (d *Decoder) identity(kind Kind, message []byte) {
	who := &d.messages.identity
	d.fields(message, func(number protowire.Number, data []byte, n uint64) {
		switch number {
		case 1:
			d.setText(&who.Subject, data)
		case 2:
			d.setText(&who.Email, data)
		case 4:
			d.hasGroups = true
		case 6:
			who.GroupsAmong = d.intern(data).Value()
		case 9:
			d.setText(&who.UnverifiedEmail, data)
		case 11:
			who.Acr = append(who.Acr, d.intern(data).Value())
		case 12:
			who.Device = d.device(data)
		case 13:
			who.GroupsCause = d.intern(data).Value()
		}

		if kind != Session {
			d.identityDetail(number, data, n)
		}
	})
}

// identityDetail decodes an identity field that session entries do not store.
func (d *Decoder) identityDetail(number protowire.Number, data []byte, n uint64) {
	who := &d.messages.identity
	switch number {
	case 3:
		d.setText(&who.Name, data)
	case 4:
		d.groups = append(d.groups, d.intern(data))
	case 5:
		who.GroupsUnknown = n != 0
	case 7:
		who.AuthTime = d.timestamp(data, &d.messages.authTime)
	case 8:
		who.Amr = append(who.Amr, d.intern(data).Value())
	case 10:
		if who.Claims == nil {
			who.Claims = map[string]string{}
		}
		name, value := d.claim(data)
		who.Claims[name] = value
	}
}

func (d *Decoder) claim(message []byte) (name, value string) {
	d.fields(message, func(number protowire.Number, data []byte, _ uint64) {
		switch number {
		case 1:
			name = d.intern(data).Value()
		case 2:
			value = string(data)
		}
	})
	return name, value
}

func (d *Decoder) device(message []byte) *iapmeshv1.Device {
	both := new(struct {
		device iapmeshv1.Device
		until  timestamppb.Timestamp
	})

	out := &both.device
	d.fields(message, func(number protowire.Number, data []byte, _ uint64) {
		switch number {
		case 1:
			out.Authority = d.intern(data).Value()
		case 2:
			d.setText(&out.Id, data)
		case 3:
			out.Ca = d.intern(data).Value()
		case 4:
			d.setText(&out.Serial, data)
		case 5:
			out.Until = d.timestamp(data, &both.until)
		}
	})
	return out
}

// setText schedules target to be set to data once the whole record has been read.
func (d *Decoder) setText(target *string, data []byte) {
	d.text, d.textFields = append(d.text, data...), append(d.textFields, textField{target, len(data)})
}

// intern is like unique.Make, but uses a cache, which is several times faster.
func (d *Decoder) intern(data []byte) unique.Handle[string] {
	if h, ok := d.interned[string(data)]; ok {
		return h
	}

	if d.interned == nil || len(d.interned) >= maxInterned {
		d.interned = map[string]unique.Handle[string]{}
	}
	h := unique.Make(string(data))
	d.interned[h.Value()] = h
	return h
}

// wireReader reads protobuf messages. Check err after the last one.
type wireReader struct{ err error }

// fields calls visit with the data of each length-delimited field, and the value n of each varint.
func (r *wireReader) fields(message []byte, visit func(number protowire.Number, data []byte, n uint64)) {
	for len(message) > 0 {
		number, wireType, size := protowire.ConsumeTag(message)
		if size < 0 {
			r.err = errMalformed
			return
		}
		message = message[size:]

		var data []byte
		var n uint64
		switch wireType {
		case protowire.BytesType:
			data, size = protowire.ConsumeBytes(message)
		case protowire.VarintType:
			n, size = protowire.ConsumeVarint(message)
		default:
			size = protowire.ConsumeFieldValue(number, wireType, message)
		}
		if size < 0 {
			r.err = errMalformed
			return
		}

		visit(number, data, n)
		message = message[size:]
	}
}

func (r *wireReader) timestamp(message []byte, into *timestamppb.Timestamp) *timestamppb.Timestamp {
	r.fields(message, func(number protowire.Number, _ []byte, n uint64) {
		switch number {
		case 1:
			into.Seconds = int64(n)
		case 2:
			into.Nanos = int32(n)
		}
	})
	return into
}

func (r *wireReader) revision(message []byte, into *iapmeshv1.Revision) {
	r.fields(message, func(number protowire.Number, _ []byte, n uint64) {
		switch number {
		case 1:
			into.Epoch = n
		case 2:
			into.Index = n
		case 3:
			into.Term = n
		}
	})
}
