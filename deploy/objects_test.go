//go:build deploy

package deploy

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"
)

// render returns the chart's objects by kind and name, such as "Service/kvtier". The init Job is just "Job".
func render(t *testing.T, values string) map[string]any {
	objects := map[string]any{}
	decoder := yaml.NewDecoder(strings.NewReader(mustRun(t, "helm", "template", "kvtier", chart, "--set", values)))
	for {
		var object any
		err := decoder.Decode(&object)
		if errors.Is(err, io.EOF) {
			return objects
		}
		if err != nil {
			t.Fatal(err)
		}

		key := fmt.Sprint(field(object, "kind"))
		if key != "Job" {
			key += fmt.Sprint("/", field(object, "metadata.name"))
		}
		objects[key] = object
	}
}

// field follows a dotted path of keys and indexes. It returns nil if there is no such field.
func field(value any, path string) any {
	for step := range strings.SplitSeq(path, ".") {
		list, _ := value.([]any)
		if i, err := strconv.Atoi(step); err == nil && i < len(list) {
			value = list[i]
			continue
		}
		fields, _ := value.(map[string]any)
		value = fields[step]
	}
	return value
}

// Checks which object gets what, for the values that TestKubernetes cannot run.
func TestChartObjects(t *testing.T) {
	const (
		voterPod = "StatefulSet/kvtier-voter.spec.template.spec"
		nodePod  = "DaemonSet/kvtier.spec.template.spec"
		jobPod   = "Job.spec.template.spec"
		cronJob  = "CronJob/kvtier-rebalance.spec"
		ingress  = "NetworkPolicy/kvtier.spec.ingress"
	)

	// For each path, has and lacks list words of its JSON, without the quotes.
	type words map[string]string
	for _, test := range []struct {
		name, values string
		has, lacks   words
	}{
		{
			name: "voters get the secrets, and nothing of a GPU server",
			values: "voters.enabled=true,removeAfterStop=5m,nodeSelector.gpu=yes,gpus.enabled=true,hostNetwork=true," +
				"rdma=true,devices.rdma/hca=1,runAsRoot=true,disks.paths={/a},tokenSecret=t," +
				"objectStore.url=s3://b,objectStore.keySecret=k,objectStore.serviceAccount=iam",
			has: words{
				voterPod: "DIRECTORY_ONLY secretName:t} secretName:k} serviceAccountName:iam key:gpu,operator:NotIn",
				nodePod:  "NEVER_VOTE REMOVE_AFTER_STOP,value:5m",
				jobPod:   "--address=kvtier-voter. key:gpu,operator:NotIn",
			},
			lacks: words{
				voterPod: "NEVER_VOTE REMOVE_AFTER nvidia NVIDIA hostPath hostNetwork rdma /disks IPC_LOCK runAsUser:0",
				nodePod:  "DIRECTORY_ONLY",
			},
		},
		{
			name: "the CronJob asks the voters, as an operator, and no Service lists its pod",
			values: "rebalance.enabled=true,rebalance.applyArgs={--max-bandwidth=1GiB/s},voters.enabled=true," +
				"nodeSelector.gpu=yes,tls.operatorSecret=own,podLabels.team=a",
			has: words{
				cronJob: "concurrencyPolicy:Forbid --address=kvtier-voter. --tls-name=kvtier.default.svc " +
					"secretName:own} --max-bandwidth=1GiB/s key:gpu,operator:NotIn component:rebalance " +
					"instance:kvtier team:a automountServiceAccountToken:false readOnlyRootFilesystem:true",
			},
			lacks: words{cronJob: "io/name:kvtier, hostPath"},
		},
		{name: "the CronJob is optional", values: "ram=1Gi", lacks: words{cronJob: "schedule"}},
		{
			name:   "voters have memory for the directory and a quarter of the index",
			values: "voters.enabled=true,ram=1Ti",
			has:    words{voterPod: "requests:{cpu:1,memory:27200Mi} limits:{memory:74752Mi}"},
		},
		{
			name:   "an issuer of its own, with the votes on the GPU servers",
			values: "tls.issuerRef.name=own",
			has: words{
				"Certificate/kvtier-node": "issuerRef:{name:own}",
				"Certificate/kvtier-ca":   "null",
				voterPod:                  "null",
				ingress:                   "null",
			},
			lacks: words{nodePod: "NEVER_VOTE REMOVE_AFTER"},
		},
		{
			name:   "the chart's CA is namespaced, and keeps its key",
			values: "tls.createCA=true",
			has: words{
				"Certificate/kvtier-ca":       "isCA:true duration:87600h rotationPolicy:Never secretName:kvtier-ca",
				"Issuer/kvtier-ca":            "ca:{secretName:kvtier-ca}",
				"Certificate/kvtier-node":     "issuerRef:{kind:Issuer,name:kvtier-ca} kvtier-router.",
				"Certificate/kvtier-operator": "issuerRef:{kind:Issuer,name:kvtier-ca}",
			},
		},
		{
			name:   "a policy without sources admits only the release",
			values: "networkPolicy.enabled=true",
			has: words{
				ingress + ".0": "instance:kvtier [node,never-voting-node,voter,init,rebalance]",
				ingress + ".1": "null",
			},
			lacks: words{ingress: "namespaceSelector"},
		},
		{
			name:   "engines reach neither the peer ports nor the metrics",
			values: "networkPolicy.enabled=true,engineNamespaces={a},networkPolicy.monitoring[0].ipBlock.cidr=10.0.0.0/8",
			has: words{
				ingress + ".1": "metadata.name:a} ports:[{port:7440},{port:7447}]",
				ingress + ".2": "{from:[{ipBlock:{cidr:10.0.0.0/8}}],ports:[{port:7446}]}",
			},
		},
		{
			name: "labels and security contexts add to the chart's own",
			values: "voters.enabled=true,podLabels.team=a,podSecurityContext.supplementalGroups={7},numaPlacement=true," +
				"securityContext.runAsUser=1000680000,securityContext.readOnlyRootFilesystem=false," +
				"securityContext.capabilities.add={KILL}",
			has: words{
				"DaemonSet/kvtier.spec.template":         "team:a [7,65532] chown,1000680000:65532 [KILL,SYS_NICE]",
				"StatefulSet/kvtier-voter.spec.template": "team:a runAsUser:1000680000 RuntimeDefault drop:[ALL]",
				"Job.spec.template":                      "team:a runAsUser:1000680000 readOnlyRootFilesystem:false",
			},
			lacks: words{"DaemonSet/kvtier.spec.selector": "team"},
		},
		{
			name:   "without a user, the directories go to the image's",
			values: "podSecurityContext.runAsUser=null,securityContext.runAsUser=null",
			has:    words{nodePod: "chown,65532:65532"},
		},
		{
			name:   "a privileged container may escalate",
			values: "securityContext.privileged=true",
			has:    words{nodePod + ".containers": "privileged:true"},
			lacks:  words{nodePod + ".containers": "allowPrivilegeEscalation", jobPod: "allowPrivilegeEscalation"},
		},
	} {
		t.Run(test.name, func(t *testing.T) {
			objects := render(t, test.values)
			for want, paths := range map[bool]words{true: test.has, false: test.lacks} {
				for path, list := range paths {
					data, err := json.Marshal(field(objects, path))
					if err != nil {
						t.Fatal(err)
					}
					text := strings.ReplaceAll(string(data), `"`, "")
					for word := range strings.FieldsSeq(list) {
						if got := strings.Contains(text, word); got != want {
							t.Errorf("%s contains %s: got %v, want %v\n%s", path, word, got, want, text)
						}
					}
				}
			}
		})
	}
}
