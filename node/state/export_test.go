package state

import "google.golang.org/protobuf/proto"

// MessageAt returns an empty message of the type that is stored at key.
func MessageAt(key string) proto.Message { return messageAt(key) }
