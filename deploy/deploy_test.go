//go:build deploy

package deploy

import (
	"debug/buildinfo"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
)

const chart = "helm/kvtier"

// Checks what the chart renders, for the values that TestKubernetes does not install.
func TestChartTemplates(t *testing.T) {
	mustRun(t, "helm", "lint", "--strict", chart, "-f", "testdata/values.yaml")

	const large = "ram=1Ti,disks.size=7.5T,disks.paths={/a,/b,/c,/d}"
	for _, test := range []struct{ values, want string }{
		{"podMonitor.enabled=true", "kind: PodMonitor"},
		{"tls.issuerRef.name=ca", "kvtier://kvtier/node/kvtier"},
		{"tls.issuerRef.name=ca", "client/init?role=operator"},
		{"gpus.enabled=true", `hbm: "0"`},
		{"gpus.enabled=true,gpus.hbm=2Gi", "hbm: 2Gi"},
		{"resources.limits.memory=1.5Ti", `"memory":"3Ti"`},
		{"resources.limits.memory=30000000000", `"memory":"60000000000"`},
		{"volumePermissions.enabled=false", `"memory":"103168Mi"`},
		{"ram=16Gi", `"requests":{"cpu":"2","memory":"20032Mi"}`},
		{large, `{"limits":{"memory":"1157120Mi"},"requests":{"cpu":"16","memory":"1116160Mi"}}`},
		{large + ",config.max-claims=33554432,config.index-memory=16GiB", `"limits":{"memory":"1169408Mi"}`},
		{"resources.requests.memory=100Gi", `"limits":{"memory":"102400Mi"}`},
		{"resources.limits.memory=18Gi,resources.limits.cpu=1", `"memory":"18Gi"},"requests":{}`},
		{"objectStore.url=s3://b,objectStore.upload=written", "object-store-upload: written"},
		{"objectStore.url=s3://b,objectStore.keySecret=k", "object-store-key: /etc/kvtier/store-key/store.key"},
		{"objectStore.url=s3://b,objectStore.keySecret=k", "{secretName: k, defaultMode: 0440}"},
		{"disks.size=0", `nvme: "0"`},
		{"disks.size=0Gi,ram=16Gi", `"requests":{"cpu":"2","memory":"18176Mi"}`},
		{"spillBandwidth=0", `spill-bandwidth: "0"`},
		{"objectStore.files[0].secret.name=aws", `sources: [{"secret":{"name":"aws"}}]`},
		{"objectStore.files[0].secret.name=aws", `AWS_SHARED_CREDENTIALS_FILE, value: "/etc/kvtier/aws/credentials"`},
		{"objectStore.env.AWS_USE_FIPS_ENDPOINT=true", `AWS_USE_FIPS_ENDPOINT, value: "true"`},
		{"podMemoryLimit=30Gi", `"memory":"30Gi"`},
		{"hostNetwork=true", "dnsPolicy: ClusterFirstWithHostNet"},
		{"secondaryNetworks={a,b}", `k8s.v1.cni.cncf.io/networks: "a,b"`},
		{"peerLinks={net1,net2}", "- net2"},
		{"rdma=true,hostNetwork=true,devices.rdma/hca=1", "rdma: true"},
		{"rdma=true,hostNetwork=true,devices.rdma/hca=1", `"add":["IPC_LOCK"]`},
		{"terminationGracePeriodSeconds=120", "terminationGracePeriodSeconds: 120"},
		{"terminationGracePeriodSeconds=120", "shutdown-timeout: 105s"},
		{"terminationGracePeriodSeconds=900", "shutdown-timeout: 600s"},
		{"resources=null", "kind: DaemonSet"},
	} {
		if !strings.Contains(mustRun(t, "helm", "template", "kvtier", chart, "--set", test.values), test.want) {
			t.Errorf("with %s, %q is not rendered", test.values, test.want)
		}
	}

	t.Run("the dashboard and the alerts are those in deploy/monitoring", func(t *testing.T) {
		collapseSpaces := func(text string) string { return strings.Join(strings.Fields(text), " ") }
		text := mustRun(t, "helm", "template", "kvtier", chart, "-f", "testdata/values.yaml",
			"--set", "prometheusRule.enabled=true,grafanaDashboard.enabled=true")
		for _, file := range []string{"monitoring/alerts.yaml", "monitoring/dashboard.json"} {
			want, err := os.ReadFile(file)
			if err != nil || !strings.Contains(collapseSpaces(text), collapseSpaces(string(want))) {
				t.Errorf("%s is not rendered: %v", file, err)
			}
		}
	})

	t.Run("the pools share no server, and only one votes", func(t *testing.T) {
		const term = "affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms"
		for affinity, terms := range map[string]int{
			"": 1,
			term + "[0].matchExpressions[0].key=own," + term + "[1].matchFields[0].key=own": 2,
		} {
			text := mustRun(t, "helm", "template", "kvtier", chart, "--show-only", "templates/daemonset.yaml",
				"--set", "neverVoting.label=type,neverVoting.values={spot},"+affinity)
			voting, neverVoting, _ := strings.Cut(text, "name: kvtier-never-voting")
			for operator, pool := range map[string]string{"NotIn": voting, "In": neverVoting} {
				isNarrowed := strings.Count(pool, `"operator":"`+operator+`","values":["spot"]`) == terms &&
					strings.Count(pool, `"spot"`) == terms
				keepsOwnTerms := strings.Count(pool, `"own"`) == strings.Count(affinity, "=own")
				if !isNarrowed || !keepsOwnTerms || strings.Contains(pool, "KVTIER_NEVER_VOTE") != (operator == "In") {
					t.Errorf("wrong DaemonSet for the servers %s spot:\n%s", operator, pool)
				}
			}
		}
	})

	t.Run("bad values are refused", func(t *testing.T) {
		for _, value := range []string{
			"rma=1Gi", "ram=lots", "init.expect=0", "disks.paths={nvme}", "config.bootstrap=true", "gpus.hbm=2Gi",
			"vllmExample.enabled=true,vllmExample.image=vllm", "disks.size=0,disks.paths={/a}",
			"neverVoting.label=type", "neverVoting.values={spot}", "config.never-vote=true",
			"terminationGracePeriodSeconds=15",
			"config.directory-only=true", "config.remove-after-stop=1m", "removeAfterStop=soon",
			"tls.createCA=true,tls.issuerRef.name=ca", `podLabels.app\.kubernetes\.io/name=other`,
			"networkPolicy.enabled=true,hostNetwork=true", "networkPolicy.enabled=true,podMonitor.enabled=true",
			"hostNetwork=true,secondaryNetworks={a}", "rdma=true,hostNetwork=true", "rdma=true,devices.rdma/hca=1",
		} {
			if exec.Command("helm", "template", chart, "--set", value).Run() == nil {
				t.Errorf("helm accepted the invalid value %s", value)
			}
		}
	})
}

// releaseVersion returns the version of the files in dist/.
func releaseVersion(t *testing.T) string {
	return strings.TrimSpace(mustRun(t, "sed", "-n", `s/^version: //p`, chart+"/Chart.yaml"))
}

// unpackArchive returns a directory with the contents of an architecture's archive.
func unpackArchive(t *testing.T, arch string) string {
	dir := t.TempDir()
	mustRun(t, "tar", "-xf", "../dist/kvtier_"+releaseVersion(t)+"_linux_"+arch+".tar.gz", "-C", dir)
	return dir
}

func expectOutput(t *testing.T, want, command string, args ...string) {
	t.Helper()
	if out := mustRun(t, command, args...); !strings.Contains(out, want) {
		t.Errorf("%s %q lacks %q:\n%.2000s", command, args, want, out)
	}
}

// TestReleaseFiles checks the output of "make dist".
func TestReleaseFiles(t *testing.T) {
	version := releaseVersion(t)
	files, _ := filepath.Glob("../dist/kvtier*")
	verified := mustRun(t, "sh", "-c", "cd ../dist && sha256sum --check SHA256SUMS")
	for _, file := range files {
		if !strings.Contains(file, version) || !strings.Contains(verified, filepath.Base(file)+": OK") {
			t.Errorf("%s lacks version %s, or a checksum", file, version)
		}
	}
	expectOutput(t, "appVersion: "+version, "helm", "show", "chart", "../dist/kvtier-"+version+".tgz")
	expectOutput(t, "LICENSE", "python3", "-m", "zipfile", "-l", "../dist/kvtier-"+version+"-py3-none-any.whl")
	expectOutput(t, "SIL OPEN FONT LICENSE", "cat", "../dist/THIRD_PARTY_NOTICES")
	expectOutput(t, "freetype under the FreeType License", "cat", "../dist/THIRD_PARTY_NOTICES")
	expectOutput(t, "pkg:pypi/grpcio@", "cat", "../dist/kvtier_"+version+"_python-image.spdx.json")

	for arch, elfMachine := range map[string]string{"amd64": "X86-64", "arm64": "AArch64"} {
		dir, base := unpackArchive(t, arch), "../dist/kvtier_"+version+"_linux_"+arch
		mustRun(t, "grep", "-q", "THIRD_PARTY_NOTICES", base+".rpm")
		mustRun(t, "dpkg-deb", "-x", base+".deb", dir)
		mustRun(t, "cmp", dir+"/kvtier", dir+"/usr/bin/kvtier")
		mustRun(t, "cmp", dir+"/THIRD_PARTY_NOTICES", dir+"/usr/share/doc/kvtier/THIRD_PARTY_NOTICES")
		mustRun(t, "cmp", "kvtier.service", dir+"/usr/lib/systemd/system/kvtier.service")
		mustRun(t, os.Getenv("KVTIER_BIN"), "serve", "--print-config", "--config", dir+"/etc/kvtier/kvtier.yaml")
		expectOutput(t, elfMachine, "readelf", "-h", dir+"/kvtier")

		mustRun(t, "tar", "-xf", "../dist/kvtier_"+version+"_gpu-check_"+arch+".tar.gz", "-C", dir)
		mustRun(t, "test", "-x", dir+"/gpu-check/run.sh")
		expectOutput(t, elfMachine, "readelf", "-h", dir+"/gpu-check/check")

		machine := map[string]string{"amd64": "x86_64", "arm64": "aarch64"}[arch]
		wheel := "../dist/kvtier-" + version + "-py3-none-manylinux2014_" + machine + ".whl"
		contents := dir + "/wheel/kvtier-" + version
		mustRun(t, "python3", "-m", "zipfile", "-e", wheel, dir+"/wheel")
		mustRun(t, "cmp", dir+"/kvtier", contents+".data/scripts/kvtier")
		mustRun(t, "cmp", dir+"/THIRD_PARTY_NOTICES", contents+".dist-info/licenses/THIRD_PARTY_NOTICES")
		expectOutput(t, "Tag: py3-none-manylinux2014_"+machine, "cat", contents+".dist-info/WHEEL")

		info, err := buildinfo.ReadFile(dir + "/kvtier")
		if err != nil {
			t.Fatal(err)
		}
		notices, sbom := mustRun(t, "cat", dir+"/THIRD_PARTY_NOTICES"), mustRun(t, "cat", base+".tar.gz.spdx.json")
		for _, module := range info.Deps {
			if !strings.Contains(notices, module.Path+"@"+module.Version) || !strings.Contains(sbom, module.Path) {
				t.Errorf("%s is linked, but the notices or the SBOM lack it", module.Path)
			}
		}
	}
}

func TestReleaseImage(t *testing.T) {
	version, dir := releaseVersion(t), unpackArchive(t, runtime.GOARCH)
	image := "../dist/kvtier_" + version + "_image_" + runtime.GOARCH + ".tar"
	mustRun(t, "tar", "-xf", image, "-C", dir)
	mustRun(t, "sh", "-ec", `cd "$0"; for layer in *.tar; do tar -xf $layer; done
		cmp kvtier usr/bin/kvtier
		cmp THIRD_PARTY_NOTICES usr/share/doc/kvtier/THIRD_PARTY_NOTICES
		ls usr/share/doc/libc6/copyright usr/share/doc/libibverbs1/copyright`, dir)
	expectOutput(t, "version "+version, dir+"/usr/bin/kvtier", "version")
	expectOutput(t, "libc6", "cat", image+".spdx.json")
}

// A build in another directory, with an empty cache and without the git history, gives the same binary.
func TestReleaseIsReproducible(t *testing.T) {
	dir := unpackArchive(t, "amd64")
	mustRun(t, "sh", "-ec", `mkdir "$0/source"; cd ..
		git ls-files -z --cached --others --exclude-standard | xargs -0 cp --parents -t "$0/source"
		cd "$0/source"
		GOCACHE="$0/cache" GOARCH=amd64 GOAMD64=v1 CGO_ENABLED=0 \
			go build -trimpath -buildvcs=false -ldflags "-s -w -X main.version=$1" -o again ./cmd/kvtier
		cmp again ../kvtier`, dir, releaseVersion(t))
}
