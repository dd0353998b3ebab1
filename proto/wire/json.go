package wire

import (
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
)

// MarshalJSON encodes admin data for the console and the command line. It follows
// https://protobuf.dev/programming-guides/json/ and includes fields with default values.
func MarshalJSON(m proto.Message) ([]byte, error) {
	return protojson.MarshalOptions{EmitDefaultValues: true}.Marshal(m)
}
