# A configuration for llm-d's endpoint picker that follows kvtier's sessions and drains. It serves one
# tenant. See docs/guides/session-routing.md.
apiVersion: llm-d.ai/v1
kind: EndpointPickerConfig
plugins:
  - type: kvtier-filter
    parameters:
      nodes: [http://127.0.0.1:7445] # the router API of a few nodes
      # tokenFile: /etc/kvtier/token # if tenants are configured
      # caFile: /etc/kvtier/ca.pem   # for https, with certFile and keyFile if the nodes require them
  - type: prefix-cache-scorer
  - type: queue-scorer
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
        weight: 2
      - pluginRef: queue-scorer
      - pluginRef: max-score-picker
dataLayer:
  discovery:
    endpoints:
      pluginRef: file-discovery
