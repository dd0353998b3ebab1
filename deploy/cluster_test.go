//go:build kubernetes

package deploy

import (
	"crypto/rand"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"
)

// This file runs a Kubernetes cluster: a control plane with CoreDNS, and servers with a kubelet and
// containerd each. One kube-proxy serves all pods, as their gateway to the Services' addresses.

const (
	waitTimeout = 5 * time.Minute
	waitFlag    = "--timeout=5m"

	roots        = "../bin/kubernetes"         // see testdata/fetch-roots.sh
	upgradeDir   = "../bin/kubernetes-upgrade" // an older and a newer binary, and the older one's chart
	registry     = "registry.test"
	busyboxImage = "docker.io/library/busybox:1.37"
	engineImage  = registry + "/engine:dev"
	pythonImage  = registry + "/kvtier-python:dev"
	gpuLabel     = "nvidia.com/gpu.present"
)

// cluster is a running Kubernetes cluster. Its processes end with the PID namespace.
type cluster struct {
	dir     string
	cgroups []string
	servers map[string]*exec.Cmd // those with a GPU
}

// startCluster starts the control plane, and points kubectl and helm at it.
func startCluster(t *testing.T) *cluster {
	c := &cluster{dir: os.TempDir(), cgroups: strings.Fields(os.Getenv(cgroupsEnv)), servers: map[string]*exec.Cmd{}}
	t.Setenv("KUBECONFIG", c.dir+"/share/kubeconfig")
	t.Cleanup(func() { c.logFailure(t) }) // runs before the variable is restored

	token := rand.Text()
	c.shell(t, `
		ip link set lo up
		ip link add lan address 02:00:00:00:00:ff type bridge
		ip address add 10.88.0.1/16 dev lan
		ip link set lan up

		# These sysctls belong to the test's network namespace.
		unshare --mount-proc sysctl --ignore net.ipv4.ip_forward=1 net.bridge.bridge-nf-call-iptables=0

		mkdir share
		ln -s `+absolute(t, roots+"/server")+` root
		ln -s `+absolute(t, ".")+` deploy
		cp "$(command -v kubelet)" share/
		openssl genrsa -out accounts.key 2048
		echo `+token+`,admin,1,system:masters >tokens.csv
		printf '.:53 {\n kubernetes cluster.local {\n kubeconfig %s test\n}\n}\n' "$KUBECONFIG" >Corefile

		kubectl config set-cluster test --server https://10.88.0.1:6443 --insecure-skip-tls-verify
		kubectl config set-credentials test --token `+token+`
		kubectl config set-context test --cluster test --user test
		kubectl config use-context test`)

	c.start(t, "etcd", "etcd", "--data-dir=etcd", "--unsafe-no-fsync")
	c.start(t, "apiserver", "kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", "--cert-dir=.",
		"--token-auth-file=tokens.csv", "--advertise-address=10.88.0.1", "--service-cluster-ip-range=10.96.0.0/24",
		"--service-account-issuer=https://test", "--service-account-key-file=accounts.key",
		"--service-account-signing-key-file=accounts.key", "--kubelet-preferred-address-types=InternalIP",
		"--allow-privileged")

	// The busybox image is also the pods' sandbox.
	c.shell(t, `
		mkdir -p busybox/bin
		cp root/bin/busybox busybox/bin/
		for name in chown cp rm sleep; do ln -s busybox busybox/bin/$name; done
		printf 'FROM scratch\nCOPY bin /bin\nCMD ["/bin/sleep", "1000000"]\n' >busybox/Dockerfile`)
	c.buildImage(t, busyboxImage, "busybox")
	c.export(t, busyboxImage)

	await(t, "the API server is ready", func() bool { return succeeds("kubectl", "get", "--raw=/readyz") })
	common := []string{"--kubeconfig=share/kubeconfig", "--secure-port=0", "--leader-elect=false"}
	c.start(t, "scheduler", "kube-scheduler", common...)
	c.start(t, "controllers", "kube-controller-manager", append(common, "--node-monitor-grace-period=10m")...)
	c.start(t, "dns", "coredns")
	c.start(t, "proxy", "kube-proxy", "--kubeconfig=share/kubeconfig", "--bind-address=10.88.0.1", "--masquerade-all",
		"--iptables-localhost-nodeports=false", "--oom-score-adj=0", "--conntrack-max-per-core=0",
		"--conntrack-tcp-timeout-established=0", "--conntrack-tcp-timeout-close-wait=0")
	kubectl(t, "wait", "serviceaccount/default", "--for=create", waitFlag)
	return c
}

// buildImages builds the images of the node, the init container and the engine. Servers that start later will
// have them.
func (c *cluster) buildImages(t *testing.T) {
	// The build stage is replaced by its script, so that no base image has to be pulled.
	for tag, binary := range map[string]string{
		"dev":   "$KVTIER_BIN",
		"older": absolute(t, upgradeDir+"/older"),
		"newer": absolute(t, upgradeDir+"/newer"),
	} {
		nodeImage := registry + "/kvtier:" + tag
		c.shell(t, `rm -rf build; deploy/image/rootfs.sh "`+binary+`" /dev/null build/rootfs`)
		c.buildImage(t, nodeImage, "--build-context build=build -f deploy/Dockerfile build")
		c.export(t, nodeImage)
	}

	wheels, pythonPackage := absolute(t, roots+"/wheels"), absolute(t, "../client/python")
	c.shell(t, "PIP_NO_INDEX=1 PIP_FIND_LINKS="+wheels+" deploy/image/python.sh "+pythonPackage+" build/python 3.11")
	c.buildImage(t, pythonImage, "--build-context build=build -f deploy/python.Dockerfile build")
	c.export(t, pythonImage)

	// In place of vLLM's image, use one with Python, numpy, a stand-in for the vllm command, and the kvtier
	// command, with which a hostile pod tries the admin API. Like llm-d's, it does not run as root.
	c.shell(t, `
		mkdir base
		cp deploy/testdata/engine.py base/vllm
		cp "$KVTIER_BIN" base/kvtier
		cat >base/Dockerfile <<-END
			FROM scratch
			COPY --from=root / /
			COPY vllm kvtier /usr/local/bin/
			ENV PATH=/usr/local/bin:/usr/bin PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels
			RUN python3 -m pip install --no-cache-dir --no-compile numpy
			USER 2000
		END`)
	withWheels := "--volume " + wheels + ":/wheels:ro "
	c.buildImage(t, "base", withWheels+"--build-context root="+absolute(t, roots+"/engine")+" base")
	c.buildImage(t, engineImage, withWheels+"--build-arg BASE=base -f deploy/engine.Dockerfile "+pythonPackage)
	c.export(t, engineImage)
	check(t, os.RemoveAll(c.dir+"/images"))
}

const buildah = "buildah --storage-driver overlay --storage-opt overlay.skip_mount_home=true " +
	"--root $PWD/images --runroot $PWD/images/run"

func (c *cluster) buildImage(t *testing.T, name, args string) {
	c.shell(t, buildah+" build --isolation chroot --pull-never --tag "+name+" "+args)
}

// export writes an image to the directory from which servers load their images.
func (c *cluster) export(t *testing.T, image string) {
	name := strings.ReplaceAll(filepath.Base(image), ":", "-")
	c.shell(t, fmt.Sprintf("%s push %s docker-archive:share/%s.tar:%[2]s", buildah, image, name))
}

// startServers starts the Kubernetes nodes gpu-N, and waits until they are ready. Each claims to have
// a GPU and an RDMA card, which no device plugin backs.
func (c *cluster) startServers(t *testing.T, numbers ...int) {
	var names []string
	for _, number := range numbers {
		name := fmt.Sprint("gpu-", number)
		names = append(names, name)
		c.servers[name] = c.powerOn(t, name, number)
	}

	for _, name := range names {
		kubectl(t, "wait", "node/"+name, "--for=create", waitFlag)
		kubectl(t, "patch", "node/"+name, "--subresource=status",
			`--patch={"status": {"capacity": {"nvidia.com/gpu": "1", "rdma/hca": "1"}}}`)
		kubectl(t, "label", "node/"+name, gpuLabel+"=true")
		kubectl(t, "wait", "node/"+name, "--for=condition=Ready", waitFlag)
	}
}

// startOrdinaryServer starts a server without a GPU, and gives it volumes of the default storage class.
func (c *cluster) startOrdinaryServer(t *testing.T) {
	c.powerOn(t, "cpu", 100)

	// No volume is used twice, so there are enough for all steps.
	c.shell(t, `
		kubectl create -f - <<-END
			apiVersion: storage.k8s.io/v1
			kind: StorageClass
			metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
			provisioner: kubernetes.io/no-provisioner
		END
		for i in $(seq 24); do
			mkdir -p cpu/mnt/volume-$i/lost+found
			cat <<-END
				---
				apiVersion: v1
				kind: PersistentVolume
				metadata: {name: volume-$i}
				spec:
				  storageClassName: local
				  capacity: {storage: 32Gi}
				  accessModes: [ReadWriteOnce]
				  local: {path: /mnt/volume-$i}
				  nodeAffinity:
				    required:
				      nodeSelectorTerms:
				        - matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [cpu]}]
			END
		done | kubectl create -f -`)
}

// startBucket starts the object store of testdata/autoscaled.yaml.
func (c *cluster) startBucket(t *testing.T) {
	c.shell(t, `
		mkdir bucket
		echo '{"identities": [{"name": "test", "actions": ["Admin"],
			"credentials": [{"accessKey": "key", "secretKey": "secret"}]}]}' >s3.json
		kubectl create secret generic bucket \
			--from-literal=AWS_ACCESS_KEY_ID=key --from-literal=AWS_SECRET_ACCESS_KEY=secret`)
	c.start(t, "bucket", "weed", "server", "-dir=bucket", "-ip=10.88.0.1", "-master.volumeSizeLimitMB=256",
		"-volume.max=100", "-volume.minFreeSpace=0", "-s3", "-s3.config=s3.json", "-s3.port.iceberg=0")
	await(t, "the bucket exists", func() bool {
		return succeeds("curl", "--fail", "--max-time", "60", "--noproxy", "*", "--user", "key:secret",
			"--aws-sigv4", "aws:amz:us-east-1:s3", "--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD",
			"--request", "PUT", "http://10.88.0.1:8333/cache")
	})
}

// powerOn starts a server, whose number selects its addresses.
func (c *cluster) powerOn(t *testing.T, name string, number int) *exec.Cmd {
	check(t, os.Mkdir(c.path(name), 0o755))
	args := []string{"--net", "deploy/testdata/server.sh", strconv.Itoa(number), c.path(name)}
	return c.start(t, name, "unshare", append(args, createCgroups(t, c.cgroups, name)...)...)
}

// powerOff kills every process of a server.
func (c *cluster) powerOff(t *testing.T, server string) {
	check(t, c.servers[server].Process.Kill())
	c.servers[server].Wait()
	delete(c.servers, server)
}

// path returns the path of a file in the cluster's directory, where each server has a subdirectory.
func (c *cluster) path(elements ...string) string {
	return filepath.Join(c.dir, filepath.Join(elements...))
}

// start runs a command in the background, with its output in NAME.log.
func (c *cluster) start(t *testing.T, name, program string, args ...string) *exec.Cmd {
	log, err := os.Create(c.path(name + ".log"))
	check(t, err)
	defer log.Close()

	cmd := exec.Command(program, args...)
	cmd.Dir, cmd.Stdout, cmd.Stderr = c.dir, log, log
	check(t, cmd.Start())
	return cmd
}

// shell runs a script that must succeed in the cluster's directory, and returns its standard output.
func (c *cluster) shell(t *testing.T, script string) string {
	t.Helper()
	return mustRun(t, "bash", "-euo", "pipefail", "-c", "cd "+c.dir+"\n"+script)
}

// logFailure logs the state of the cluster if the test has failed.
func (c *cluster) logFailure(t *testing.T) {
	if t.Failed() {
		t.Log(c.shell(t, `{
			tail -n 4 *.log
			kubectl get pods --all-namespaces -o wide
			kubectl events --all-namespaces --types=Warning | tail -n 30
			kubectl logs --selector app.kubernetes.io/name=kvtier --prefix --tail 30 --ignore-errors
		} 2>&1 | cut -c -400 || true`))
	}
}

// kubectl runs a kubectl command that must succeed, and returns its trimmed output.
func kubectl(t *testing.T, args ...string) string {
	t.Helper()
	return strings.TrimSpace(mustRun(t, "kubectl", args...))
}

func succeeds(name string, args ...string) bool { return exec.Command(name, args...).Run() == nil }

// await waits for a condition. It polls slowly, because most conditions run kubectl.
func await(t *testing.T, what string, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(waitTimeout); !condition(); time.Sleep(time.Second) {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting until %s", what)
		}
	}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func readFile(t *testing.T, path string) string {
	t.Helper()
	data, err := os.ReadFile(path)
	check(t, err)
	return string(data)
}

func absolute(t *testing.T, path string) string {
	path, err := filepath.Abs(path)
	check(t, err)
	return path
}
