package gossip

// NewLogger returns the logger that memberlist writes to.
var NewLogger = newLogger

// For the fuzz targets.
var (
	DecodeMeta  = decodeMeta
	DecodeState = decodeState
	EncodeState = encodeState
	EncodeMeta  = Self.encode
)
