// Package deploy holds the deployment files. Its only Go code is their tests; run them with
// "make test-deploy" and "make test-kubernetes".
package deploy
