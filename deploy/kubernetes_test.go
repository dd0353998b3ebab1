//go:build kubernetes

package deploy

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/tiertest"
)

const (
	tenantToken  = "a-token-of-the-chat-tenant"
	nodeSelector = "--selector=app.kubernetes.io/component=node"
)

// release is the Helm release under test.
type release struct {
	*cluster
	guide     []string          // the guide's shell blocks
	unused    map[string]bool   // those that have not run yet
	sessions  map[string]uint64 // the number of acknowledged blocks in each session
	hasVoters bool              // otherwise, the GPU servers vote
}

// Follows docs/guides/kubernetes.md under real kubelets, and then operates the release. Each step
// builds on the earlier ones.
func TestKubernetes(t *testing.T) {
	isolate(t, func(t *testing.T) {
		r := &release{cluster: startCluster(t), sessions: map[string]uint64{}, hasVoters: true}
		r.readGuide(t)
		r.buildImages(t)
		r.startOrdinaryServer(t)
		r.startServers(t, 1, 2, 3)

		for _, step := range []struct {
			name string
			run  func(*testing.T)
		}{
			{"install", r.testInstall},
			{"first hit", r.testFirstHit},
			{"move a conversation", r.testMoveConversation},
			{"doctor", r.testDoctor},
			{"stock image", r.testStockImage},
			{"hostile pod", func(t *testing.T) { r.testHostilePod(t, "engines", 65532, 65532) }},
			{"add tenants and a namespace", r.testReconfigure},
			{"hostile root pod", func(t *testing.T) { r.testHostilePod(t, "legacy", 0, 21000) }},
			{"rolling upgrade", r.testRollingUpgrade},
			{"restart under a hung engine", r.testRestartUnderHungEngine},
			{"replace a server", r.testReplaceServer},
			{"autoscale", r.testAutoscale},
			{"lost quorum", r.testLostQuorum},
			{"retry a failed install", r.testRetryInstall},
			{"upgrade from the previous release", r.testUpgradeFromRelease},
			{"init again", r.testInitAgain},
			{"wipe each server", r.testWipeServers},
			{"add voters", r.testAddVoters},
		} {
			if !t.Run(step.name, step.run) {
				return
			}
		}

		for block := range r.unused {
			t.Errorf("this block of the guide has not run:\n%s", block)
		}
	})
}

// shellBlocks returns a page's shell blocks, without the indentation of those in lists.
func shellBlocks(t *testing.T, page string) (blocks []string) {
	for _, match := range regexp.MustCompile("(?s)( *)```sh(\n.*?)```").FindAllStringSubmatch(readFile(t, page), -1) {
		blocks = append(blocks, strings.ReplaceAll(match[2], "\n"+match[1], "\n"))
	}
	return blocks
}

// readGuide collects the guide's shell blocks, except the one that buildImages replaces, and that for cert-manager.
func (r *release) readGuide(t *testing.T) {
	r.unused = map[string]bool{}
	for _, block := range shellBlocks(t, "../docs/guides/kubernetes.md") {
		if !strings.Contains(block, "docker build") && !strings.Contains(block, "cert-manager.io") {
			r.guide = append(r.guide, block)
			r.unused[block] = true
		}
	}
}

// follow runs the guide's first shell block that contains text, and returns its output.
func (r *release) follow(t *testing.T, text string) string {
	t.Helper()
	i := slices.IndexFunc(r.guide, func(block string) bool { return strings.Contains(block, text) })
	if i < 0 {
		t.Fatalf("no block of the guide contains %q", text)
	}
	delete(r.unused, r.guide[i])
	return r.shell(t, "REGISTRY="+registry+" SERVER=gpu-3\n"+r.guide[i])
}

// testInstall installs the chart in namespaces whose quotas refuse containers without resources.
func (r *release) testInstall(t *testing.T) {
	r.follow(t, "kubectl create namespace")
	r.shell(t, `for namespace in kvtier engines; do
		kubectl -n $namespace create quota all --hard requests.cpu=100,requests.memory=1Ti,limits.memory=1Ti
		kubectl -n $namespace wait quota/all --for 'jsonpath={.status.hard}' `+waitFlag+`
	done`)

	// This pod is older than the admission policy, and waits for its claim until testReconfigure.
	kubectl(t, "create", "namespace", "legacy")
	kubectl(t, "label", "namespace/legacy", "pod-security.kubernetes.io/enforce=baseline")
	kubectl(t, "-n", "legacy", "wait", "serviceaccount/default", "--for=create", waitFlag)
	early := enginePod{namespace: "legacy", name: "early", server: "gpu-1", volume: writableClaim}
	if out, err := early.create(); err != nil {
		t.Fatal(out)
	}

	r.follow(t, "kvtier cert ca")
	r.follow(t, "cat > values.yaml")
	t.Log(r.follow(t, "helm upgrade --install"))
	r.checkMembers(t)
	t.Log(r.follow(t, "kvtier-voter -- kvtier health"))
}

// nodeRow matches a row of "kvtier nodes", but no line such as "gpu-1: a problem" below the table.
var nodeRow = regexp.MustCompile(`(?m)^(gpu|kvtier-voter)-\d+  .*`)

// checkMembers checks that the cluster is healthy, has exactly one node on each GPU server, and that the
// right nodes vote.
func (r *release) checkMembers(t *testing.T) {
	t.Helper()
	wantMembers, wantVoters := r.serverNames(), r.serverNames()
	if r.hasVoters {
		wantMembers, wantVoters = append(wantMembers, voterNames...), voterNames
	}

	await(t, fmt.Sprint("the members are ", wantMembers, ", and the voters ", wantVoters), func() bool {
		var members, voters []string
		for _, row := range nodeRow.FindAllString(r.kvtier(t, "nodes"), -1) {
			cells := regexp.MustCompile("  +").Split(row, -1)
			members = append(members, cells[0])
			if cells[4] == "yes" {
				voters = append(voters, cells[0])
			}
		}
		slices.Sort(members)
		slices.Sort(voters)
		return slices.Equal(members, wantMembers) && slices.Equal(voters, wantVoters)
	})
	r.kvtier(t, "health", "--wait")
}

func (r *release) serverNames() []string { return slices.Sorted(maps.Keys(r.servers)) }

func (r *release) testFirstHit(t *testing.T) {
	r.follow(t, "vllmExample")
	out := r.follow(t, "/v1/completions")
	if !strings.Contains(out, `"cached_tokens": 0`) {
		t.Fatalf("a new prompt did not miss:\n%s", out)
	}

	// The new engine may be on another server. With the default timeouts, a fetch from there can miss
	// on a busy machine.
	await(t, "the restarted engine gets a hit", func() bool {
		if regexp.MustCompile(`"cached_tokens": [1-9]\d*}+$`).MatchString(out) {
			return true
		}
		t.Logf("asking again after:\n%s", out)
		out = r.follow(t, "/v1/completions")
		return false
	})
}

// The stand-in engine saves its reply only after the migration, so it must append it at the new owner.
func (r *release) testMoveConversation(t *testing.T) {
	r.follow(t, "--client engine")
	r.follow(t, "vllmExample.tlsSecret")
	out := r.follow(t, "kvtier migrate")
	t.Log(out)

	target := strings.Fields(kubectl(t, "-n", "engines", "get", "pods",
		"-o", "jsonpath={.items[1].spec.nodeName} {.items[1].status.podIP}"))
	const blocks = (1091 + 4000) / 16 // the guide's prompt and reply
	for _, want := range []string{
		fmt.Sprintf(`"url":"http://%s:8000".*"owner":{"node":"%s"`, target[1], target[0]),
		fmt.Sprintf(`chat-42 .* %s .* %d `, target[0], blocks),
	} {
		if !regexp.MustCompile(want).MatchString(out) {
			t.Errorf("no line matches %q", want)
		}
	}

	out = r.shell(t, `! kubectl -n engines exec deployment/kvtier-vllm -- curl -fsS --http1.1 \
		--cacert /etc/kvtier/tls/ca.crt https://kvtier-router.kvtier.svc:7447/route?model=any 2>&1`)
	if !regexp.MustCompile(`certificate required|reset by peer|Broken pipe|401|403`).MatchString(out) {
		t.Errorf("a router without a certificate was not refused: %s", out)
	}
	r.kvtier(t, "sessions", "close", "default/chat-42")
}

// In a pod, doctor checks the node's own settings, and does not count the node's memory against it.
func (r *release) testDoctor(t *testing.T) {
	out := r.follow(t, "kvtier doctor")
	for _, want := range []string{`ok +memory +.* allows 1(\.0+)? GiB`, `ok +advertised addresses +peer 10\.88\.`} {
		if !regexp.MustCompile(want).MatchString(out) {
			t.Errorf("no line matches %q in:\n%s", want, out)
		}
	}
}

// testStockImage adds the init container of docs/guides/serving-stacks.md to a restricted pod under a quota.
// That PYTHONPATH hides what engine.Dockerfile has added, which leaves the stock image.
func (r *release) testStockImage(t *testing.T) {
	_, patch, _ := strings.Cut(readFile(t, "../docs/guides/serving-stacks.md"), "```yaml")
	patch, _, _ = strings.Cut(patch, "```")
	patch = "spec:" + strings.NewReplacer("\n", "\n  ", "registry.example.com", registry).Replace(patch)
	check(t, os.WriteFile(r.path("patch.yaml"), []byte(patch), 0o644))

	r.shell(t, `kubectl patch --local --patch-file patch.yaml -o yaml -f - <<-END | kubectl create -f -
		apiVersion: v1
		kind: Pod
		metadata: {namespace: engines, name: stock}
		spec:
		  nodeSelector: {kubernetes.io/hostname: gpu-1}
		  terminationGracePeriodSeconds: 1
		  securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
		  containers:
		    - name: engine
		      image: `+engineImage+`
		      command: [sleep, infinity]
		      resources: {requests: {cpu: 100m}, limits: {memory: 1Gi}}
		      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
	END`)
	kubectl(t, "-n", "engines", "wait", "pod/stock", "--for=condition=Ready", waitFlag)
	defer kubectl(t, "-n", "engines", "delete", "pod/stock", "--wait=false")

	out, err := enginePod{namespace: "engines", name: "stock"}.exec(`id && python3 -m kvtier.check && python3 -c '
import kvtier, grpc, numpy, importlib.metadata as metadata
print(kvtier.__file__, grpc.__file__, numpy.__file__, metadata.entry_points(group="vllm.general_plugins"))'`)
	if err != nil {
		t.Fatalf("use the package: %v\n%s", err, out)
	}
	for _, want := range []string{
		"uid=2000", // engine.Dockerfile has kept the image's user
		"/kvtier/kvtier/__init__.py",
		"/kvtier/kvtier-dependencies/3.11/grpc/",
		"/dist-packages/numpy/",
		"value='kvtier.",
	} {
		if !strings.Contains(out, want) {
			t.Errorf("want %q in:\n%s", want, out)
		}
	}
}

// enginePod describes a pod with the engine's image, which waits for "kubectl exec".
type enginePod struct {
	namespace, name, server string
	uid, gid                int
	volume, mount           string // YAML fields; by default a read-only claim, which the mount does not repeat
}

const writableClaim = "persistentVolumeClaim: {claimName: kvtier-sockets}"

// create submits the pod, and returns kubectl's output.
func (p enginePod) create(flags ...string) (string, error) {
	if p.volume == "" {
		p.volume = "persistentVolumeClaim: {claimName: kvtier-sockets, readOnly: true}"
	}

	// Root keeps the runtime's default capabilities, which override file permissions.
	security := "{}"
	if p.uid != 0 {
		security = "{runAsNonRoot: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}"
	}

	cmd := exec.Command("kubectl", append([]string{"create", "--filename=-"}, flags...)...)
	cmd.Stdin = strings.NewReader(fmt.Sprintf(`
apiVersion: v1
kind: Pod
metadata: {namespace: %s, name: %s}
spec:
  nodeSelector: {kubernetes.io/hostname: %s}
  terminationGracePeriodSeconds: 1
  securityContext: {runAsUser: %d, fsGroup: %d, seccompProfile: {type: RuntimeDefault}}
  volumes: [{name: sockets, %s}]
  containers:
    - name: engine
      image: %s
      command: [sleep, infinity]
      env: [{name: KVTIER_SOCKET, value: /sockets/kvtier.sock}]
      resources: {requests: {cpu: 100m}, limits: {memory: 1Gi}}
      securityContext: %s
      volumeMounts: [{name: sockets, mountPath: /sockets, %s}]
`, p.namespace, p.name, p.server, p.uid, p.gid, p.volume, engineImage, security, p.mount))
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// start creates the pod, waits until it runs, and deletes it when the test ends.
func (p enginePod) start(t *testing.T) {
	t.Helper()
	if out, err := p.create(); err != nil {
		t.Fatalf("create pod %s: %v\n%s", p.name, err, out)
	}
	t.Cleanup(func() { kubectl(t, "-n", p.namespace, "delete", "pod/"+p.name, "--wait=false", "--ignore-not-found") })
	kubectl(t, "-n", p.namespace, "wait", "pod/"+p.name, "--for=condition=Ready", waitFlag)
}

// exec runs a script in the pod, and returns its output.
func (p enginePod) exec(script string) (string, error) {
	out, err := exec.Command("kubectl", "-n", p.namespace, "exec", p.name, "--", "sh", "-c", script).CombinedOutput()
	return strings.TrimSpace(string(out)), err
}

// startEngine starts an unprivileged pod in the restricted namespace.
func startEngine(t *testing.T, name, server string) enginePod {
	p := enginePod{namespace: "engines", name: name, server: server, uid: 1000, gid: 21000}
	p.start(t)
	return p
}

const withToken = "KVTIER_TOKEN=" + tenantToken + " "

// isCached runs "complete" or "read" of testdata/engine.py on a prompt of 32 blocks, and reports
// whether all of them hit.
func (p enginePod) isCached(t *testing.T, command string, seed byte) bool {
	t.Helper()
	out, err := p.exec(withToken + "vllm " + command + " " + strings.Repeat(string(seed), 512))
	if err != nil {
		t.Fatalf("%s a prompt on %s: %v\n%s", command, p.server, err, out)
	}
	return slices.Contains(strings.Split(out, "\n"), "512")
}

// store caches a new prompt.
func (p enginePod) store(t *testing.T, seed byte) {
	t.Helper()
	if p.isCached(t, "complete", seed) {
		t.Fatal("a new prompt is cached")
	}
	await(t, "the prompt is stored", func() bool { return p.isCached(t, "complete", seed) })
}

// awaitHit waits for a hit, without storing the prompt. A ready node may still be loading its disks.
func (p enginePod) awaitHit(t *testing.T, seed byte) {
	t.Helper()
	await(t, "the prompt hits on "+p.server, func() bool { return p.isCached(t, "read", seed) })
}

// testHostilePod checks that a pod can neither change the socket directory nor use the admin API.
func (r *release) testHostilePod(t *testing.T, namespace string, uid, gid int) {
	for _, test := range []struct{ name, volume, mount, want string }{
		{"writer", writableClaim, "", "needs readOnly"},
		{"blocker", "", "subPath: kvtier.sock~/x", "without a subPath"},
		{"kvtier", "ephemeral: {volumeClaimTemplate: {spec: {accessModes: [ReadWriteOnce], " +
			"resources: {requests: {storage: 1}}}}}", "", "needs readOnly"},
	} {
		p := enginePod{namespace, test.name, "gpu-1", uid, gid, test.volume, test.mount}
		await(t, "the pod "+test.name+" is refused", func() bool {
			out, err := p.create("--dry-run=server")
			return err != nil && strings.Contains(out, test.want)
		})
	}

	p := enginePod{namespace: namespace, name: "hostile", server: "gpu-1", uid: uid, gid: gid, mount: "readOnly: false"}
	p.start(t)
	for script, want := range map[string]string{
		"rm /sockets/kvtier.sock":               "Read-only file system",
		"mv /sockets/kvtier-fd.sock /sockets/x": "Read-only file system",
		"chmod 0 /sockets/kvtier.sock":          "Read-only file system",
		"mkdir /sockets/kvtier.sock~":           "Read-only file system",
		"kvtier drain gpu-1":                    "denied|unauthenticated",
	} {
		if out, err := p.exec(script); err == nil || !regexp.MustCompile(want).MatchString(out) {
			t.Errorf("%s: want a failure with %q; got %s", script, want, out)
		}
	}

	// There is nothing else, such as a lock file, that the pod could hold.
	if out, _ := p.exec("ls -A /sockets"); out != "kvtier-fd.sock\nkvtier.sock" {
		t.Errorf("the pod sees %q, want only the two sockets", out)
	}
}

// testReconfigure applies testdata/values.yaml.
func (r *release) testReconfigure(t *testing.T) {
	kubectl(t, "create", "secret", "generic", "tokens", "--from-literal=chat="+tenantToken)

	// The policy also covers a namespace that is not listed, where a claim may have been left behind.
	late := enginePod{namespace: "legacy", name: "late", server: "gpu-1", volume: writableClaim}
	if out, err := late.create("--dry-run=server"); err == nil || !strings.Contains(out, "needs readOnly") {
		t.Errorf("a writable claim in an unlisted namespace was not refused:\n%s", out)
	}

	// The pod that testInstall created has escaped the admission policy.
	const upgrade = "helm upgrade kvtier deploy/helm/kvtier -f values.yaml -f deploy/testdata/values.yaml"
	if out := r.shell(t, upgrade+" 2>&1 || true"); !strings.Contains(out, "legacy/early would get write access") {
		t.Fatalf("helm did not refuse the namespace:\n%s", out)
	}
	kubectl(t, "-n", "legacy", "delete", "pod/early")

	if out := r.shell(t, upgrade+" --set socket.path=/run/moved 2>&1 || true"); !strings.Contains(out, "first delete") {
		t.Fatalf("helm did not refuse to move the sockets away from the claims:\n%s", out)
	}

	// The API server must also accept the values that this cluster cannot run.
	r.shell(t, r.template("daemonset.yaml", "gpus.hbm=2Gi,statePath=,ipv6=true,securityContext.privileged=true")+
		" -f deploy/testdata/values.yaml | kubectl replace --dry-run=server -f -")

	r.shell(t, upgrade)
	awaitRollout(t)
}

// template returns a command that renders one file of the chart without a cluster, as GitOps tools do.
func (r *release) template(file, values string) string {
	return "helm template kvtier deploy/helm/kvtier -n kvtier -f values.yaml -s templates/" + file + " --set " + values
}

// An upgrade restarts every pod, keeps the pages and the gossip key, and runs no init Job. The new
// pods may call mbind, without which a node with numa-node would not start.
func (r *release) testRollingUpgrade(t *testing.T) {
	first, second := startEngine(t, "first", "gpu-1"), startEngine(t, "second", "gpu-2")
	first.store(t, 'a')

	readKey := func() string { return kubectl(t, "get", "secret/kvtier-gossip", "-o", "jsonpath={.data}") }
	key, oldPod := readKey(), r.nodeField(t, "gpu-1", "metadata.uid")
	r.shell(t, "helm get values kvtier -o yaml > values.yaml\n"+
		`sed -i 's/^config:$/numaPlacement: true\n&\n  numa-node: [0]/' values.yaml`)
	r.follow(t, "rollout status statefulsets,daemonsets")
	if r.nodeField(t, "gpu-1", "metadata.uid") == oldPod {
		t.Fatal("the upgrade did not restart the pods")
	}
	if readKey() != key || kubectl(t, "get", "jobs", "-o", "name") != "" {
		t.Error("the upgrade replaced the gossip key or created a Job")
	}

	r.checkMembers(t)
	second.awaitHit(t, 'a')
	first.awaitHit(t, 'a')
}

// nodeField returns a field of the node's pod on a server, or "" if there is no such pod.
func (r *release) nodeField(t *testing.T, server, path string) string {
	t.Helper()
	return kubectl(t, "get", "pods", nodeSelector, "--field-selector=spec.nodeName="+server,
		"-o", "jsonpath={.items[*]."+path+"}")
}

// podCgroup returns the memory cgroup of the node's pod on a server.
func (r *release) podCgroup(t *testing.T, server string) string {
	return cgroupOf(r.cgroups, "memory") + "/" + server + "/kubepods/burstable/pod" +
		r.nodeField(t, server, "metadata.uid")
}

// nodePID returns the ID of the node's process on a server.
func (r *release) nodePID(t *testing.T, server string) int {
	container := strings.TrimPrefix(r.nodeField(t, server, "status.containerStatuses[0].containerID"), "containerd://")
	pid, err := strconv.Atoi(strings.Fields(readFile(t, r.podCgroup(t, server)+"/"+container+"/cgroup.procs"))[0])
	check(t, err)
	return pid
}

func (r *release) awaitNodeReady(t *testing.T, server string) {
	t.Helper()
	await(t, "the node on "+server+" is ready", func() bool {
		return r.nodeField(t, server, "status.containerStatuses[0].ready") == "true"
	})
}

// A hung engine keeps a killed node's RAM tier alive. The pod must have room for a second one.
func (r *release) testRestartUnderHungEngine(t *testing.T) {
	engine := startEngine(t, "hung", "gpu-1")
	engine.exec(withToken + "vllm hang >/tmp/log 2>&1 &")
	await(t, "the engine has stopped", func() bool {
		log, _ := engine.exec("cat /tmp/log")
		if strings.Contains(log, "Traceback") {
			t.Fatal(log)
		}
		return strings.Contains(log, "stopping")
	})

	check(t, syscall.Kill(r.nodePID(t, "gpu-1"), syscall.SIGKILL))
	cgroup := r.podCgroup(t, "gpu-1")
	restarts := func() int {
		count, _ := strconv.Atoi(r.nodeField(t, "gpu-1", "status.containerStatuses[0].restartCount"))
		return count
	}
	await(t, "the node has restarted", func() bool { return restarts() > 0 })
	await(t, "the pod has more shared memory than its container may use", func() bool {
		if restarts() > 1 {
			t.Fatalf("the node has died again: %s", r.nodeField(t, "gpu-1", "status.containerStatuses[0].lastState"))
		}
		_, rest, _ := strings.Cut(readFile(t, cgroup+"/memory.stat"), "total_shmem ")
		bytes, _ := strconv.Atoi(strings.Fields(rest)[0])
		return bytes > 1<<30
	})

	r.awaitNodeReady(t, "gpu-1")
	engine.store(t, 'b')
	if got := restarts(); got != 1 {
		t.Errorf("the node has restarted %d times, want once", got)
	}
}

// wipe replaces the node's pod on a server with one that has no state and empty disks.
func (r *release) wipe(t *testing.T, server string) {
	kubectl(t, "label", "node/"+server, gpuLabel+"-")
	await(t, "the pod on "+server+" is gone", func() bool { return r.nodeField(t, server, "metadata.name") == "" })
	r.eraseDisks(t, server)
	kubectl(t, "label", "node/"+server, gpuLabel+"=true")
}

func (r *release) eraseDisks(t *testing.T, server string) {
	r.shell(t, "cd "+server+"; rm -rf var/lib/kvtier; find mnt -mindepth 2 -delete")
}

// suspendNodes stops the processes of the nodes on servers, until resume is called.
func (r *release) suspendNodes(t *testing.T, servers ...string) (resume func()) {
	var pids []int
	for _, server := range servers {
		pid := r.nodePID(t, server)
		check(t, syscall.Kill(pid, syscall.SIGSTOP))
		pids = append(pids, pid)
	}
	return func() {
		for _, pid := range pids {
			syscall.Kill(pid, syscall.SIGCONT) // the kubelet may have restarted a member that hung for long
		}
	}
}

// The worst time to run the Job again is when only an empty node responds, and one node is enough.
func (r *release) testInitAgain(t *testing.T) {
	resume := r.suspendNodes(t, "gpu-7", "gpu-8")
	r.wipe(t, "gpu-9")

	// The Job asks any one node behind the Service. Make that the empty one.
	var ip string
	await(t, "the empty node has an address", func() bool {
		ip = r.nodeField(t, "gpu-9", "status.podIP")
		return ip != ""
	})
	render := r.template("init-job.yaml", "init.expect=1") + " | sed 's/--address=.*/--address=" + ip + ":7440/'"
	r.checkJobFindsCluster(t, render, resume)
	r.checkMembers(t)
}

// checkJobFindsCluster runs the init Job that a command renders, and resumes the members once the Job has tried.
func (r *release) checkJobFindsCluster(t *testing.T, render string, resume func()) {
	job := strings.TrimSpace(r.shell(t, render+" | kubectl create -f - -o name"))

	var log string
	await(t, "the Job has tried", func() bool {
		out, _ := exec.Command("kubectl", "logs", job).Output()
		log = string(out)
		return regexp.MustCompile("a cluster may exist there|already exists|created cluster").MatchString(log)
	})
	t.Logf("while the members hung: %s", log)

	resume()
	kubectl(t, "wait", job, "--for=condition=Complete", waitFlag)
	if log := kubectl(t, "logs", job); !strings.Contains(log, "already exists") {
		t.Fatalf("the Job did not find the cluster:\n%s", log)
	}
	kubectl(t, "delete", job)
	kubectl(t, "wait", "pods", nodeSelector, "--for=condition=Ready", waitFlag)
}

// Each node is wiped right after it has acknowledged a session append, and as soon as the previous one
// is ready. No acknowledged block may be lost.
func (r *release) testWipeServers(t *testing.T) {
	for _, server := range r.serverNames() {
		r.appendBlock(t, server, server)
	}
	for _, server := range r.serverNames() {
		r.appendBlock(t, "extra-"+server, server)
		r.wipe(t, server)
		r.awaitNodeReady(t, server)
	}
	for session := range r.sessions {
		r.appendBlock(t, session, "gpu-9")
	}
	r.checkMembers(t)
}

// appendBlock moves a session to the first of servers, or to the one on which a drain has pinned it.
// It checks that the session has all its acknowledged blocks, and appends one more.
func (r *release) appendBlock(t *testing.T, name string, servers ...string) {
	t.Helper()
	c, err := client.Open(t.Context(), client.Config{
		Socket: r.path(servers[0], "run/kvtier/kvtier.sock"), Engine: "test", Token: tenantToken,
		CallTimeout: time.Minute, DialTimeout: time.Minute, StallTimeout: time.Minute,
	})
	check(t, err)
	defer c.Close()

	ns, err := c.RegisterNamespace(t.Context(), paging.Namespace{Layout: tiertest.Namespace(1).Layout})
	check(t, err)
	session, err := c.OpenSession(t.Context(), client.SessionOptions{Name: name, Namespace: ns, MigrateHere: true})
	if errors.Is(err, paging.ErrMoved) && len(servers) > 1 {
		r.appendBlock(t, name, servers[1:]...)
		return
	}
	check(t, err)
	defer session.Close()

	blockCount := r.sessions[name]
	if got := session.Info().Blocks; got != blockCount {
		t.Fatalf("session %s has %d blocks, but %d were acknowledged", name, got, blockCount)
	}
	check(t, session.Append(blockCount, []paging.BlockHash{{byte(blockCount + 1)}}))
	check(t, session.Wait(t.Context()))
	r.sessions[name]++
}

// A new server takes the place of gpu-3, whose pages and sessions survive.
func (r *release) testReplaceServer(t *testing.T) {
	r.appendBlock(t, "replaced", "gpu-3")
	startEngine(t, "old", "gpu-3").store(t, 'c')
	r.startServers(t, 4)
	r.awaitNodeReady(t, "gpu-4")

	r.follow(t, "kvtier drain")
	r.powerOff(t, "gpu-3")
	r.follow(t, "kvtier nodes remove")
	r.checkMembers(t)

	// The CronJob is not part of the release, because its scheduled runs would disturb the later steps.
	r.shell(t, r.template("rebalance.yaml", "rebalance.enabled=true")+" | kubectl create -f -")
	t.Log(r.follow(t, "cronjob/kvtier-rebalance"))
	kubectl(t, "delete", "cronjob/kvtier-rebalance", "--cascade=foreground")

	startEngine(t, "new", "gpu-4").awaitHit(t, 'c')
	for session := range r.sessions {
		r.appendBlock(t, session, r.serverNames()...)
	}
}

// uninstall removes the release and all of its state.
func (r *release) uninstall(t *testing.T) {
	r.shell(t, `kubectl -n engines delete pods --all --force
		helm uninstall kvtier --wait --cascade foreground
		kubectl delete pvc --all`)
	for _, server := range r.serverNames() {
		r.eraseDisks(t, server)
	}
	clear(r.sessions)
}

// The guide's commands repair an installation that has failed twice. This installation also gives the
// node a capability and a device, and the voters another user.
func (r *release) testRetryInstall(t *testing.T) {
	r.uninstall(t)
	r.follow(t, "cat > values.yaml")
	r.shell(t, `printf 'capabilities: [IPC_LOCK]\nrunAsRoot: true\ndevices: {rdma/hca: 1}\n' >> values.yaml
		printf 'podLabels: {team: cache}\npodSecurityContext: {runAsUser: 1000680000}\n' >> values.yaml`)

	for _, mistake := range []string{"image.tag=missing", "tls.operatorSecret=missing"} {
		r.shell(
			t,
			"! helm upgrade --install kvtier deploy/helm/kvtier -f values.yaml --wait --timeout 10s --set "+mistake,
		)
	}
	if ready := kubectl(t, "get", "daemonset/kvtier", "-o", "jsonpath={.status.numberReady}"); ready != "0" {
		t.Errorf("%s pods are ready before the cluster exists", ready)
	}

	r.follow(t, "component=voter")
	r.checkMembers(t)

	const ipcLockAndDACOverride = "CapEff:\t0000000000004002"
	status := readFile(t, fmt.Sprintf("/proc/%d/status", r.nodePID(t, "gpu-7")))
	if !strings.Contains(status, ipcLockAndDACOverride) {
		t.Errorf("want %q in the node's status:\n%s", ipcLockAndDACOverride, status)
	}
	if got := r.nodeField(t, "gpu-7", "spec.containers[0].resources.requests.rdma/hca"); got != "1" {
		t.Errorf("the node requests %q RDMA cards, want 1", got)
	}
}
