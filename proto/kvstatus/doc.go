// Package kvstatus maps the sentinel errors of package paging to and from gRPC statuses.
//
// A server encodes an error with Status, or with Detail for a message on the attachment stream. A
// client decodes it with Err or FromDetail. The round trip preserves the sentinel, the message and
// the retry delay.
package kvstatus
