// Package demo implements "kvtier demo", which replays a production trace while killing nodes.
package demo
