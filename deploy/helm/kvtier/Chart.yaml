apiVersion: v2
name: kvtier
description: A tiered KV cache for LLM inference, with one node on each GPU server
type: application
version: 0.6.0
appVersion: dev
kubeVersion: ">=1.27.0-0"
home: https://github.com/kvtier/kvtier
sources:
  - https://github.com/kvtier/kvtier
