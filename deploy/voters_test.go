//go:build kubernetes

package deploy

import (
	"fmt"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// This file has the steps of TestKubernetes that are about where the votes are.

const voterSet = "statefulset/kvtier-voter"

var voterNames = []string{"kvtier-voter-0", "kvtier-voter-1", "kvtier-voter-2"}

// kvtier runs a command that must succeed in one of the release's pods.
func (r *release) kvtier(t *testing.T, args ...string) string {
	t.Helper()
	pod := "daemonset/kvtier"
	if r.hasVoters {
		pod = voterSet
	}
	return kubectl(t, append([]string{"exec", pod, "--", "kvtier"}, args...)...)
}

// clusterID returns the ID of the cluster to which a pod's node belongs.
func clusterID(t *testing.T, pod string) string {
	t.Helper()
	status := kubectl(t, "exec", pod, "--", "kvtier", "status")
	match := regexp.MustCompile(`(?m)^cluster +([0-9a-f-]{36})`).FindStringSubmatch(status)
	if match == nil {
		t.Fatalf("%s is in no cluster:\n%s", pod, status)
	}
	return match[1]
}

// metric returns a metric without labels of the node on a server.
func (r *release) metric(t *testing.T, server, name string) float64 {
	t.Helper()
	text := mustRun(t, "curl", "-fsS", "--noproxy", "*", r.nodeField(t, server, "status.podIP")+":7446/metrics")
	_, rest, _ := strings.Cut(text, "\n"+name+" ")
	number, _, _ := strings.Cut(rest, "\n")
	value, err := strconv.ParseFloat(number, 64)
	check(t, err)
	return value
}

func awaitRollout(t *testing.T) {
	t.Helper()
	kubectl(t, "rollout", "status", "statefulsets,daemonsets", "--timeout=10m")
}

// scaleUp adds servers with new names.
func (r *release) scaleUp(t *testing.T, numbers ...int) {
	r.startServers(t, numbers...)
	for _, server := range r.serverNames() {
		r.awaitNodeReady(t, server)
	}
}

// scaleDown removes servers at the same time, as an autoscaler does. It runs no kvtier command.
func (r *release) scaleDown(t *testing.T, servers ...string) {
	for _, server := range servers {
		kubectl(t, "taint", "nodes", server, "scaled-away:NoExecute")
	}
	for _, server := range servers {
		await(t, "the pod on "+server+" is gone", func() bool { return r.nodeField(t, server, "metadata.name") == "" })
		r.powerOff(t, server)
		kubectl(t, "delete", "node/"+server)
	}
}

// checkPool checks that the cluster consists of the current servers, and that a purge waits for no other.
func (r *release) checkPool(t *testing.T) {
	t.Helper()
	r.checkMembers(t)

	// A purge fails if nothing matches. The sessions have a model of their own, so the engines' pages stay.
	if len(r.servers) > 0 {
		r.appendBlock(t, "purged", r.serverNames()...)
	}
	r.kvtier(t, "purge", "--model=tiertest", "--yes")
	clear(r.sessions)
}

// checkPeerHit checks that one engine hits a new prompt of another. The bucket gets a block only after its
// first hit, so it cannot have served that one.
func checkPeerHit(t *testing.T, writer, reader enginePod, seed byte) {
	t.Helper()
	if writer.isCached(t, "complete", seed) {
		t.Fatal("a new prompt is cached")
	}
	reader.awaitHit(t, seed)
}

// The pool has 3, 1, 3, 0 and 3 servers, and no server ever returns.
func (r *release) testAutoscale(t *testing.T) {
	r.startBucket(t)
	r.shell(t, "helm upgrade kvtier deploy/helm/kvtier -f values.yaml -f deploy/testdata/autoscaled.yaml")
	awaitRollout(t)
	id := clusterID(t, voterSet)

	const uploaded, promptBytes = "kvtier_object_store_uploaded_bytes_total", 8 << 20
	before := r.metric(t, "gpu-1", uploaded)
	startEngine(t, "uploader", "gpu-1").store(t, 'd')
	await(t, "the prompt is uploaded", func() bool {
		isIdle := r.metric(t, "gpu-1", "kvtier_object_store_queued_blocks") == 0
		return isIdle && r.metric(t, "gpu-1", uploaded) >= before+promptBytes
	})

	r.scaleDown(t, "gpu-1", "gpu-2")
	r.checkPool(t)

	r.scaleUp(t, 5, 6)
	r.checkPool(t)
	checkPeerHit(t, startEngine(t, "fifth", "gpu-5"), startEngine(t, "sixth", "gpu-6"), 'e')

	r.appendBlock(t, "orphaned", "gpu-5")
	r.scaleDown(t, r.serverNames()...)
	r.checkPool(t)

	// With an empty pool, the voters get new addresses and elect a new leader, which must keep the packs.
	kubectl(t, "delete", "pods", "--selector=app.kubernetes.io/component=voter")
	awaitRollout(t)

	r.scaleUp(t, 7, 8, 9)
	r.checkPool(t)
	engine := startEngine(t, "seventh", "gpu-7")
	engine.awaitHit(t, 'd') // only the bucket has it
	checkPeerHit(t, engine, startEngine(t, "eighth", "gpu-8"), 'f')
	if got := clusterID(t, "daemonset/kvtier"); got != id {
		t.Errorf("the new servers are in cluster %s, want %s", got, id)
	}
}

// Two voters lose their volumes at once, and later all three.
func (r *release) testLostQuorum(t *testing.T) {
	writer, reader := startEngine(t, "writer", "gpu-8"), startEngine(t, "reader", "gpu-9")
	r.appendBlock(t, "recovered", "gpu-7")

	r.loseAndRecover(t, voterNames[1:], voterNames[0])
	r.appendBlock(t, "recovered", "gpu-8")
	checkPeerHit(t, writer, reader, 'g')

	r.loseAndRecover(t, voterNames, "gpu-8")
	r.appendBlock(t, "recovered", "gpu-9")
	checkPeerHit(t, writer, reader, 'h')
	await(t, "the new cluster uploads", func() bool {
		const uploaded = "kvtier_object_store_uploaded_bytes_total"
		return r.metric(t, "gpu-8", uploaded)+r.metric(t, "gpu-9", uploaded) > 0
	})
	r.checkPool(t)
}

// loseAndRecover gives the last voters empty volumes, and follows the runbook with the survivor.
func (r *release) loseAndRecover(t *testing.T, lost []string, survivor string) {
	kubectl(t, "scale", voterSet, fmt.Sprint("--replicas=", len(voterNames)-len(lost)))
	for _, voter := range lost {
		kubectl(t, "wait", "pod/"+voter, "--for=delete", waitFlag)
		kubectl(t, "delete", "pvc/state-"+voter)
	}
	kubectl(t, "scale", voterSet, "--replicas=3")
	for _, voter := range lost {
		kubectl(t, "wait", "pod/"+voter, "--for=create", waitFlag)
	}
	out, err := exec.Command("kubectl", "exec", "daemonset/kvtier", "--", "kvtier", "health").CombinedOutput()
	if err == nil || !strings.Contains(string(out), "quorum") {
		t.Fatalf("the quorum is not lost:\n%s", out)
	}

	fillIn := strings.NewReplacer("kvtier-voter-0", survivor, "kvtier-voter-1 kvtier-voter-2", strings.Join(lost, " "))
	script := strings.Join(shellBlocks(t, "../docs/runbooks/lost-quorum-kubernetes.md"), "")
	t.Log(r.shell(t, fillIn.Replace(script)))
	r.checkMembers(t)
}

// An installation of the previous release keeps its cluster and its sessions, and its GPU servers keep their votes.
func (r *release) testUpgradeFromRelease(t *testing.T) {
	r.uninstall(t)
	r.hasVoters = false
	r.shell(t, fmt.Sprintf(`
		helm install kvtier %s -f deploy/testdata/values.yaml --wait \
			--set image.repository=%s/kvtier,image.tag=older,resources.requests.cpu=500m \
			--set-json 'nodeSelector={"%s": "true"}'`,
		absolute(t, upgradeDir+"/chart"), registry, gpuLabel))
	r.checkMembers(t)
	id := clusterID(t, "daemonset/kvtier")
	r.appendBlock(t, "upgraded", "gpu-7")

	// With --reuse-values, the chart gets no defaults for its new values.
	r.shell(t, `helm upgrade kvtier deploy/helm/kvtier --reuse-values --set image.tag=newer
		helm get values kvtier -o yaml > values.yaml`)
	awaitRollout(t)
	r.checkMembers(t)
	r.appendBlock(t, "upgraded", "gpu-8")
	if got := clusterID(t, "daemonset/kvtier"); got != id {
		t.Errorf("the upgrade has replaced cluster %s with %s", id, got)
	}
	r.follow(t, "kvtier cluster finalize")

	for value, want := range map[string]string{
		"voters.enabled=true": "the GPU servers hold the votes",
		"tls.createCA=true":   "would replace the CA",
	} {
		r.checkRefused(t, value, want)
	}
}

// checkRefused checks that Helm refuses to upgrade the release with a value.
func (r *release) checkRefused(t *testing.T, value, want string) {
	t.Helper()
	out := r.shell(t, "! helm upgrade kvtier deploy/helm/kvtier -f values.yaml --set "+value+" 2>&1")
	if !strings.Contains(out, want) {
		t.Errorf("with %s, want a failure with %q; got %s", value, want, out)
	}
}

// Three new voters are enough for the init Job, which GitOps tools always render. They must found no second
// cluster, even while the members do not respond. Afterwards, the cluster needs no GPU server.
func (r *release) testAddVoters(t *testing.T) {
	id := clusterID(t, "daemonset/kvtier")

	// The test's machine has too few CPUs for the default requests.
	r.shell(t, "echo 'voters: {resources: {requests: {cpu: 100m}}}' >> values.yaml")
	const values = "voters.enabled=true,voters.gpuServersVote=true"
	resume := r.suspendNodes(t, r.serverNames()...)
	r.shell(t, "helm upgrade kvtier deploy/helm/kvtier -f values.yaml --set "+values)
	for _, voter := range voterNames {
		kubectl(t, "wait", "pod/"+voter, "--for=create", waitFlag)
		kubectl(t, "wait", "pod/"+voter, "--for=jsonpath={.status.containerStatuses[0].started}=true", waitFlag)
	}
	r.checkJobFindsCluster(t, r.template("init-job.yaml", values), resume)

	r.follow(t, "voters.gpuServersVote=true")
	r.hasVoters = true
	r.checkMembers(t)
	for _, pod := range slices.Concat(voterNames, []string{"daemonset/kvtier"}) {
		if got := clusterID(t, pod); got != id {
			t.Errorf("%s is in cluster %s, want %s", pod, got, id)
		}
	}
	for session := range r.sessions {
		r.appendBlock(t, session, r.serverNames()...)
	}
	r.checkRefused(t, "voters.enabled=false", "the voters hold the votes")

	r.scaleDown(t, r.serverNames()...)
	r.kvtier(t, "health", "--wait")
}
