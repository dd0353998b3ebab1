version: v2
modules:
  - path: proto
lint:
  use:
    - STANDARD
    - COMMENTS
  # PeerService forwards some client calls to other nodes and reuses their messages.
  ignore_only:
    RPC_REQUEST_RESPONSE_UNIQUE:
      - proto/kvtier/v1/admin.proto
      - proto/kvtier/v1/peers.proto
      - proto/kvtier/v1/sessions.proto
    RPC_REQUEST_STANDARD_NAME: [proto/kvtier/v1/peers.proto]
    RPC_RESPONSE_STANDARD_NAME: [proto/kvtier/v1/peers.proto]
breaking:
  use:
    - FILE
