removeAfterStop: 10s
objectStore:
  url: s3://cache/pages?endpoint=http://10.88.0.1:8333
  size: 1Gi
  credentialsSecret: bucket
config:
  object-store-poll: 2s
