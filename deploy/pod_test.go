//go:build deploy

package deploy

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// This file emulates the kubelet. It runs a pod template's container from the real image with
// crun, on the host's loopback network.

// workload holds the fields of a DaemonSet or Job that are needed to run its pod.
type workload struct {
	Spec struct{ Template struct{ Spec podSpec } }
}

type podSpec struct {
	SecurityContext struct {
		RunAsUser, RunAsGroup int
		SupplementalGroups    []int
	}
	InitContainers, Containers []containerSpec
	Volumes                    []struct {
		Name      string
		HostPath  *struct{ Path string }
		EmptyDir  *struct{}
		ConfigMap *struct{ Name string }
		Secret    *struct {
			SecretName  string
			DefaultMode os.FileMode
		}
	}
}

type containerSpec struct {
	Command, Args []string
	Env           []struct {
		Name, Value string
		ValueFrom   struct{ FieldRef struct{ FieldPath string } }
	}
	Ports []struct {
		Name          string
		ContainerPort int
	}
	VolumeMounts []struct {
		Name, MountPath string
		ReadOnly        bool
	}
	LivenessProbe, ReadinessProbe probe
}

type probe struct{ HTTPGet struct{ Path, Port string } }

// image is an unpacked container image.
type image struct {
	rootfs string
	config struct{ Env, Entrypoint []string }
}

// buildImage builds the Dockerfile with buildah. The build stage is replaced by its script, run on
// this machine, so that no base image has to be pulled.
func buildImage(t *testing.T) *image {
	dir := t.TempDir()
	mustRun(t, "image/rootfs.sh", os.Getenv("KVTIER_BIN"), dir+"/build/rootfs")

	buildah := func(args ...string) string {
		global := []string{"--storage-driver=vfs", "--root", dir + "/storage", "--runroot", dir + "/run"}
		return strings.TrimSpace(mustRun(t, "buildah", append(global, args...)...))
	}
	buildah("build", "--isolation=chroot", "--build-context", "build="+dir+"/build",
		"-f", "Dockerfile", "-t", "kvtier", ".")

	var details struct {
		OCIv1 struct{ Config json.RawMessage }
	}
	img := &image{rootfs: buildah("mount", buildah("from", "--pull-never", "kvtier"))}
	if err := json.Unmarshal([]byte(buildah("inspect", "--type=image", "kvtier")), &details); err != nil {
		t.Fatal(err)
	}
	if err := json.Unmarshal(details.OCIv1.Config, &img.config); err != nil {
		t.Fatal(err)
	}
	if !strings.Contains(string(details.OCIv1.Config), `"65532:65532"`) {
		t.Errorf("the image runs as root: %s", details.OCIv1.Config)
	}

	t.Logf(
		"image size: %s",
		strings.Fields(mustRun(t, "du", "-s", "--apparent-size", "--block-size=MB", img.rootfs))[0],
	)
	return img
}

// machine is a simulated Kubernetes node.
type machine struct {
	name, ip string
	dir      string // its host paths are under this directory
	hosts    string // the pods' /etc/hosts
	image    *image
}

// pod is a running container.
type pod struct {
	*process
	id        string
	machine   *machine
	container containerSpec
	volumes   map[string]string // the directory of each volume
}

// prepareVolumes creates and fills the pod's volumes, runs its init containers' commands, and
// returns the directory of each volume.
func (m *machine) prepareVolumes(t *testing.T, spec *podSpec) map[string]string {
	dirs := map[string]string{}
	for _, v := range spec.Volumes {
		dir := t.TempDir()
		switch {
		case v.HostPath != nil:
			dir = filepath.Join(m.dir, v.HostPath.Path)
		case v.EmptyDir != nil:
			// Unix socket paths must be short.
			dir = filepath.Join(m.dir, v.Name)
			mustRun(t, "install", "-d", "-m", "0777", dir)
		case v.ConfigMap != nil:
			for name, text := range kubectlGet[struct{ Data map[string]string }](t, "configmap/"+v.ConfigMap.Name).Data {
				writeFile(t, filepath.Join(dir, name), []byte(text), 0o644)
			}
		case v.Secret != nil:
			for name, data := range kubectlGet[struct{ Data map[string][]byte }](t, "secret/"+v.Secret.SecretName).Data {
				writeFile(t, filepath.Join(dir, name), data, v.Secret.DefaultMode)
			}
			mustRun(t, "chgrp", "-R", fmt.Sprint(spec.SecurityContext.RunAsGroup), dir)
		}

		if err := os.MkdirAll(dir, 0o755); err != nil {
			t.Fatal(err)
		}
		dirs[v.Name] = dir
	}

	// The init container's image is not available, so run its command on this machine, with each
	// mount path replaced by the volume's directory.
	for _, c := range spec.InitContainers {
		var paths []string
		for _, mount := range c.VolumeMounts {
			paths = append(paths, mount.MountPath, dirs[mount.Name])
		}
		line := strings.Join(append(c.Command, c.Args...), " ")
		command := strings.Fields(strings.NewReplacer(paths...).Replace(line))
		mustRun(t, command[0], command[1:]...)
	}
	return dirs
}

// startPod runs the workload's first container with crun.
func (m *machine) startPod(t *testing.T, w workload) *pod {
	spec := &w.Spec.Template.Spec
	c := spec.Containers[0]

	// Build the environment, and expand $(NAME) references in the arguments.
	fields := map[string]string{"spec.nodeName": m.name, "status.podIP": m.ip}
	env := append([]string{}, m.image.config.Env...)
	var references []string
	for _, e := range c.Env {
		value := e.Value + fields[e.ValueFrom.FieldRef.FieldPath]
		env = append(env, e.Name+"="+value)
		references = append(references, "$("+e.Name+")", value)
	}

	// The console listens on a pod's own loopback address, but these pods share the host's.
	env = append(env, "KVTIER_HTTPS_LISTEN="+m.ip+":7447")

	args := append([]string{}, m.image.config.Entrypoint...)
	for _, arg := range c.Args {
		args = append(args, strings.NewReplacer(references...).Replace(arg))
	}

	// Write the OCI runtime configuration.
	type object = map[string]any
	bind := func(source, destination, mode string) object {
		return object{"type": "bind", "source": source, "destination": destination, "options": []string{"rbind", mode}}
	}
	mounts := []object{
		{"type": "proc", "source": "proc", "destination": "/proc"},
		{"type": "tmpfs", "source": "tmpfs", "destination": "/dev"},
		bind(m.hosts, "/etc/hosts", "ro"),
	}
	volumes := m.prepareVolumes(t, spec)
	for _, mount := range c.VolumeMounts {
		mode := "rw"
		if mount.ReadOnly {
			mode = "ro"
		}
		mounts = append(mounts, bind(volumes[mount.Name], mount.MountPath, mode))
	}

	user := spec.SecurityContext
	config, err := json.Marshal(object{
		"ociVersion": "1.0.2",
		"root":       object{"path": m.image.rootfs, "readonly": true},
		"mounts":     mounts,
		"linux":      object{"namespaces": []object{{"type": "pid"}, {"type": "mount"}, {"type": "ipc"}}},
		"process": object{
			"args": args, "env": env, "cwd": "/", "noNewPrivileges": true, "capabilities": object{},
			"user": object{"uid": user.RunAsUser, "gid": user.RunAsGroup, "additionalGids": user.SupplementalGroups},
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	bundle := t.TempDir()
	writeFile(t, bundle+"/config.json", config, 0o600)

	// crun refuses hosts that mount both cgroup versions, so unmount cgroup v2 in a private
	// namespace.
	p := &pod{id: "kvtier-test-" + rand.Text(), machine: m, container: c, volumes: volumes}
	const script = `umount /sys/fs/cgroup/unified 2>/dev/null; exec crun --cgroup-manager=disabled run --bundle "$0" "$1"`
	p.process = startProcess(t, "unshare", "--mount", "sh", "-c", script, bundle, p.id)
	t.Cleanup(func() { exec.Command("crun", "--cgroup-manager=disabled", "delete", "--force", p.id).Run() })
	return p
}

// stop sends SIGTERM and waits for a clean exit.
func (p *pod) stop(t *testing.T) {
	mustRun(t, "crun", "--cgroup-manager=disabled", "kill", p.id, "TERM")
	if <-p.exited; p.err != nil {
		t.Fatalf("the pod on %s ended with %v", p.machine.name, p.err)
	}
}

// probeSucceeds runs an HTTP probe and reports whether it passed. The pod must be running.
func (p *pod) probeSucceeds(t *testing.T, check probe) bool {
	select {
	case <-p.exited:
		t.Fatalf("the pod on %s has exited: %v", p.machine.name, p.err)
	default:
	}

	for _, port := range p.container.Ports {
		if port.Name != check.HTTPGet.Port {
			continue
		}
		resp, err := http.Get(fmt.Sprintf("http://%s:%d%s", p.machine.ip, port.ContainerPort, check.HTTPGet.Path))
		if err == nil {
			resp.Body.Close()
			return resp.StatusCode == http.StatusOK
		}
	}
	return false
}
