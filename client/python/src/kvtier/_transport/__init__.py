"""The gRPC connection to a node: multiplexing, circuit breaking and reconnection."""
