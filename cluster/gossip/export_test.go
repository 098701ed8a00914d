package gossip

// NewLogger returns the logger that memberlist writes to.
var NewLogger = newLogger

// These functions are exported for the fuzz targets.
var (
	DecodeMeta  = decodeMeta
	DecodeState = decodeState
	EncodeState = encodeState
	EncodeMeta  = Self.encode
)

// Keys returns the keys that the mesh accepts, with the primary key first.
func (m *Mesh) Keys() [][]byte { return m.keys.GetKeys() }
