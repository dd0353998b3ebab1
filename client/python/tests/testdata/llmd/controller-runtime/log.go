// Package controllerruntime stubs the logging and metrics APIs that llm-d's router uses. The real
// module pulls in a Kubernetes client, which takes minutes to compile and is not needed here.
package controllerruntime

import "github.com/go-logr/logr"

// SetLogger drops the logger: nothing is logged.
func SetLogger(logr.Logger) {}
