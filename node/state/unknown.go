package state

import (
	"slices"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/iapmesh/iapmesh/cluster/store"
)

// KeepUnknown returns next with the unknown fields and enum values that a newer release wrote to old. They
// would otherwise be lost, because records pass through the types of package keyring, which cannot hold them.
func KeepUnknown(old, next store.Entry) store.Entry {
	from, to := messageAt(next.Key), messageAt(next.Key)
	if from == nil || decode(old, from) != nil || decode(next, to) != nil ||
		!copyUnknown(from.ProtoReflect(), to.ProtoReflect()) {
		return next
	}
	return put(next.Key, to)
}

// copyUnknown copies unknown fields and enum values from one message to another, without overwriting values
// that the destination already has. It reports whether it changed the destination.
func copyUnknown(from, to protoreflect.Message) (changed bool) {
	if lacking := fieldsNotIn(from.GetUnknown(), to.GetUnknown()); len(lacking) > 0 {
		to.SetUnknown(slices.Concat(to.GetUnknown(), lacking))
		changed = true
	}
	for field, v := range from.Range {
		switch {
		case field.IsList():
			changed = copyUnknownOfList(field, v.List(), to) || changed
		case field.IsMap(): // maps in the state hold only numbers
		case field.Message() != nil && to.Has(field):
			changed = copyUnknown(v.Message(), to.Mutable(field).Message()) || changed
		// Dropping an unknown enum value would turn an administrator with a new role into an owner.
		case unknownEnum(field, v) && !to.Has(field):
			to.Set(field, v)
			changed = true
		}
	}
	return changed
}

// copyUnknownOfList appends unknown enum values to the destination list, and restores the unknown fields of
// each message that is still in the list.
func copyUnknownOfList(
	field protoreflect.FieldDescriptor, from protoreflect.List, to protoreflect.Message,
) (changed bool) {
	for i := range from.Len() {
		switch old := from.Get(i); {
		case unknownEnum(field, old):
			if indexIn(to.Get(field).List(), old.Equal) < 0 {
				to.Mutable(field).List().Append(old)
				changed = true
			}
		case field.Message() != nil:
			known := proto.Clone(old.Message().Interface())
			if !discardUnknown(known) {
				continue
			}
			list := to.Get(field).List()
			if at := indexIn(list, protoreflect.ValueOfMessage(known.ProtoReflect()).Equal); at >= 0 {
				changed = copyUnknown(old.Message(), list.Get(at).Message()) || changed
			}
		}
	}
	return changed
}

func indexIn(list protoreflect.List, is func(protoreflect.Value) bool) int {
	for i := range list.Len() {
		if is(list.Get(i)) {
			return i
		}
	}
	return -1
}

// discardUnknown removes the unknown fields of a message, and reports whether there were any.
func discardUnknown(m proto.Message) bool {
	whole, err := proto.Marshal(m)
	return err == nil && proto.UnmarshalOptions{DiscardUnknown: true}.Unmarshal(whole, m) == nil &&
		proto.Size(m) < len(whole)
}

func unknownEnum(field protoreflect.FieldDescriptor, v protoreflect.Value) bool {
	return field.Enum() != nil && field.Enum().Values().ByNumber(v.Enum()) == nil
}

// fieldsNotIn returns the encoded fields whose numbers do not appear in have. Both arguments have already
// been decoded once, so they are well-formed.
func fieldsNotIn(fields, have protoreflect.RawFields) (lacking protoreflect.RawFields) {
	numbers := map[protowire.Number]bool{}
	for len(have) > 0 {
		number, _, size := protowire.ConsumeField(have)
		numbers[number], have = true, have[size:]
	}
	for len(fields) > 0 {
		number, _, size := protowire.ConsumeField(fields)
		if !numbers[number] {
			lacking = append(lacking, fields[:size]...)
		}
		fields = fields[size:]
	}
	return lacking
}
