# A configuration for llm-d's endpoint picker that sends a conversation to an engine with room, and
# obeys kvtier's migrations and drains. It serves one tenant. See docs/guides/session-routing.md.
apiVersion: llm-d.ai/v1
kind: EndpointPickerConfig
plugins:
  - type: kvtier-filter
    parameters:
      nodes: [http://127.0.0.1:7445] # the router API of a few nodes
      # tokenFile: /etc/kvtier/token # if tenants are configured
      # caFile: /etc/kvtier/ca.pem   # for https, with certFile and keyFile if the nodes require them
  # By default, the prefix index covers only an engine's GPU cache. It would forget where a conversation
  # ran while that node still has its pages, and most turns would load them over the network.
  - type: approx-prefix-cache-producer
    parameters:
      autoTune: false
      lruCapacityPerServer: 1000000  # blocks of 64 tokens; cover several hours of one engine's new tokens
      maxPrefixTokensToMatch: 262144 # at least the model's context length
  - type: prefix-cache-scorer
  - type: queue-scorer
  - type: kv-cache-utilization-scorer
  - type: max-score-picker
  - type: single-profile-handler
  - type: file-discovery # on Kubernetes, remove this plug-in and dataLayer
    parameters:
      path: /etc/epp/endpoints.yaml
      watchFile: true
schedulingProfiles:
  - name: default
    plugins:
      - pluginRef: kvtier-filter
      - pluginRef: prefix-cache-scorer
        weight: 3
      - pluginRef: queue-scorer
        weight: 2
      - pluginRef: kv-cache-utilization-scorer
        weight: 2
      - pluginRef: max-score-picker
dataLayer:
  discovery:
    endpoints:
      pluginRef: file-discovery
