"""Protobuf messages and gRPC stubs, generated from proto/kvtier/v1 by `make proto-python`."""
