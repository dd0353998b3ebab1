// Package state is the state machine of the cluster directory: nodes, namespaces, claims, sessions,
// plans and the audit log. Other packages import it as dirstate.
//
// It is deterministic. The same commands produce the same state and the same snapshot bytes on
// every replica, so it reads no clock (commands carry the time), uses no randomness and never
// depends on map order. Strings that it stores, such as audit actions, are part of that format.
//
// A claim records that a node holds parts of a block. Claims are hints, which the holder checks
// when it is asked for the block. Session ownership is strict and fenced by epoch.
package state
