package directory_test

import (
	"bytes"
	"math/rand/v2"
	"reflect"
	"strconv"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/testing/protocmp"

	"github.com/iapmesh/iapmesh/node/signin/directory"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// fill sets about two thirds of a message's fields, including any that are added later.
func fill(m protoreflect.Message, random *rand.Rand) {
	value := func(zero protoreflect.Value) protoreflect.Value {
		n := random.IntN(1e6)
		switch v := zero.Interface().(type) {
		case protoreflect.Message:
			fill(v, random)
			return zero
		case string:
			return protoreflect.ValueOf("Text/" + strconv.Itoa(n))
		case []byte:
			return protoreflect.ValueOf([]byte(strconv.Itoa(n)))
		case bool:
			return protoreflect.ValueOf(true)
		default:
			return protoreflect.ValueOf(reflect.ValueOf(n).Convert(reflect.TypeOf(v)).Interface())
		}
	}

	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		f := fields.Get(i)
		for range random.IntN(3) {
			switch {
			case f.IsMap():
				entries := m.Mutable(f).Map()
				entries.Set(value(f.MapKey().Default()).MapKey(), value(entries.NewValue()))
			case f.IsList():
				list := m.Mutable(f).List()
				list.Append(value(list.NewElement()))
			default:
				m.Set(f, value(m.NewField(f)))
			}
		}
	}
}

func addRandomSeeds(f *testing.F, m proto.Message) {
	random := rand.New(rand.NewPCG(1, 2))
	for range 40 {
		proto.Reset(m)
		fill(m.ProtoReflect(), random)
		f.Add(must.Get(proto.Marshal(m)))
	}
}

func FuzzDecoderMatchesNewEntry(f *testing.F) {
	addRandomSeeds(f, new(iapmeshv1.SignIn))
	options := cmp.Options{protocmp.Transform(), cmpopts.EquateEmpty(),
		cmp.Exporter(func(reflect.Type) bool { return true })}

	var decoder directory.Decoder // shared, so that a field that leaks into the next record is noticed
	f.Fuzz(func(t *testing.T, data []byte) {
		_, _ = decoder.Decode(directory.User, "id", data)
		in := new(iapmeshv1.SignIn)
		if (proto.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(data, in) != nil {
			return
		}

		for _, kind := range []directory.Kind{directory.Session, directory.User, directory.Grants} {
			const futureField = "\xa2\x06\x01x"
			plain := append(must.Get(proto.Marshal(in)), futureField...)
			if _, err := decoder.Decode(kind, "id", plain[:len(plain)-1]); err == nil {
				t.Error("Decode accepted a truncated record, want an error")
			}

			// The entry must stay valid after its input is cleared and the decoder's buffers are reused.
			got := must.Get(decoder.Decode(kind, "id", plain))
			clear(plain)
			must.Get(decoder.Decode(kind, "next", must.Get(proto.Marshal(&iapmeshv1.SignIn{
				Identity: &iapmeshv1.UserIdentity{Subject: "next", Groups: []string{"next"}}}))))

			if diff := cmp.Diff(directory.NewEntry(kind, "id", in), got, options); diff != "" {
				t.Errorf("kind %d (-NewEntry +Decoder):\n%s", kind, diff)
			}
		}
	})
}

func FuzzEnvelopeMatchesStoredSignIn(f *testing.F) {
	addRandomSeeds(f, new(iapmeshv1.StoredSignIn))
	f.Fuzz(func(t *testing.T, data []byte) {
		_, _ = directory.DecodeEnvelope(data)
		want := new(iapmeshv1.StoredSignIn)
		if (proto.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(data, want) != nil {
			return
		}

		got := must.Get(directory.DecodeEnvelope(must.Get(proto.Marshal(want))))
		if string(got.NodeID) != want.NodeId || !bytes.Equal(got.Sealed, want.Sealed) ||
			!got.EndsAt.Equal(want.EndsAt.AsTime()) {
			t.Errorf("DecodeEnvelope = %v, want %v", got, want)
		}
	})
}
