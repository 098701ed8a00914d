package hollow

import (
	"bytes"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Protobuf field numbers in the messages of MeshService.Follow.
const (
	changeField  = 1 // in FollowResponse
	entriesField = 3 // in Change
	keyField     = 1 // in Entry
)

// filter is the gRPC codec for a node's change stream. It drops the records that the node does not need
// before decoding them, and counts the traffic received.
type filter struct {
	bytes   atomic.Int64 // total size of changes, including dropped records
	commits atomic.Int64
	resets  atomic.Int64 // number of full states received
	all     bool         // keep all records

	mu    sync.Mutex
	paths map[string]bool // guarded by mu
}

// keep adds a record to the set that passes the filter. The mesh record and the CA records always pass.
func (f *filter) keep(path string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.paths == nil {
		f.paths = map[string]bool{state.PathMesh: true, state.PathFormat: true}
	}
	f.paths[path] = true
}

// Name implements encoding.CodecV2.
func (*filter) Name() string { return "proto" }

// Marshal implements encoding.CodecV2.
func (*filter) Marshal(v any) (mem.BufferSlice, error) {
	data, err := proto.Marshal(v.(proto.Message))
	return mem.BufferSlice{mem.SliceBuffer(data)}, err
}

// Unmarshal implements encoding.CodecV2.
func (f *filter) Unmarshal(data mem.BufferSlice, v any) error {
	buffer := data.MaterializeToBuffer(mem.DefaultBufferPool())
	defer buffer.Free()
	raw, response := buffer.ReadOnlyData(), v.(*iapmeshv1.FollowResponse)

	number, change, rest := nextField(raw)
	if number != changeField {
		return proto.Unmarshal(raw, response)
	}

	thin := protowire.AppendTag(nil, changeField, protowire.BytesType)
	thin = protowire.AppendBytes(thin, f.thin(change))
	if err := proto.Unmarshal(append(thin, rest...), response); err != nil {
		return err
	}

	f.bytes.Add(int64(len(raw)))
	if c := response.GetChange(); !c.GetReset_() {
		f.commits.Add(1)
	} else if !c.GetMore() {
		f.resets.Add(1)
	}
	return nil
}

// thin returns an encoded Change without the entries that are not needed.
func (f *filter) thin(change []byte) (out []byte) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for len(change) > 0 {
		number, entry, rest := nextField(change)
		if number != entriesField || f.needs(entry) {
			out = append(out, change[:len(change)-len(rest)]...)
		}
		change = rest
	}
	return out
}

func (f *filter) needs(entry []byte) bool {
	number, key, _ := nextField(entry)
	return number != keyField || f.keeps(key)
}

func (f *filter) keeps(key []byte) bool {
	return f.all || f.paths[string(key)] || bytes.HasPrefix(key, []byte(state.PrefixAuthority))
}

// needed is like thin, for entries that are already decoded.
func (f *filter) needed(entries []*iapmeshv1.Entry) (out []*iapmeshv1.Entry) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, e := range entries {
		if f.keeps([]byte(e.Key)) {
			out = append(out, e)
		}
	}
	return out
}

// nextField splits the first field off an encoded message. value is nil unless the field is length-delimited.
// A malformed message is treated as a single field with number 0, so that it reaches the decoder, which
// reports the error.
func nextField(message []byte) (number protowire.Number, value, rest []byte) {
	number, kind, tag := protowire.ConsumeTag(message)
	if tag < 0 {
		return 0, nil, nil
	}

	var size int
	if kind == protowire.BytesType {
		value, size = protowire.ConsumeBytes(message[tag:])
	} else {
		size = protowire.ConsumeFieldValue(number, kind, message[tag:])
	}
	if size < 0 {
		return 0, nil, nil
	}
	return number, value, message[tag+size:]
}
