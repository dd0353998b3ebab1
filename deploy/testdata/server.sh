#!/bin/bash
# Usage: unshare --net server.sh NUMBER DIR CGROUP...
# Runs the Kubernetes node that DIR is named after: a kubelet and containerd, in their own namespaces and root file
# system. DIR holds the node's files. Its parent holds share/, which the test has filled, and the
# link root.
set -eu
number=$1 dir=$2 name=${2##*/}

if [ $$ != 1 ]; then
	# Plug into the test's bridge. Join the cgroups first, so that they become the node's root cgroups.
	ip link add eth0 type veth peer name "$name" netns 1
	nsenter --target 1 --net ip link set "$name" master lan up
	for cgroup in "${@:3}"; do echo $$ >"$cgroup/cgroup.procs"; done
	exec unshare --mount --uts --ipc --cgroup --pid --fork --kill-child "$0" "$@"
fi

cd "$dir"
mkdir -p root upper work run var/lib mnt/nvme{0,1}
mount -t overlay root -o "lowerdir=$(realpath ../root),upperdir=$dir/upper,workdir=$dir/work" root
mkdir root/{share,old}
mount --bind -o ro ../share root/share
for path in run var/lib mnt; do mount --bind $path root/$path; done

cd root
mount -t tmpfs dev dev
cp -a /dev/{null,zero,full,random,urandom,tty} dev/
mkdir dev/{pts,shm}
mount -t devpts -o newinstance,ptmxmode=666 pts dev/pts
ln -s pts/ptmx dev/ptmx
ln -s null dev/kmsg
ln -s /proc/self/fd dev/fd

# /proc/sys and /sys are read-only. The kubelet insists on four sysctls, so it is shown copies.
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
for sysctl in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1; do
	echo "${sysctl#*=}" >"run/${sysctl#*/}"
	mount --bind "run/${sysctl#*/}" "proc/sys/${sysctl%=*}"
done
mount -t sysfs -o ro sys sys
mount -t tmpfs cgroup sys/fs/cgroup
for controllers in $(awk -F: '$1 != 0 {print $2}' /proc/self/cgroup); do
	mkdir "sys/fs/cgroup/${controllers#name=}"
	mount -t cgroup -o "${controllers/#name=/none,name=}" cgroup "sys/fs/cgroup/${controllers#name=}"
done

pivot_root . old
cd /
export PATH=/usr/sbin:/usr/bin HOME=/root TMPDIR=/tmp
hash -r
umount --lazy /old
mount --make-rshared /
hostname "$name"
printf '%032d\n' "$number" >/etc/machine-id
echo "127.0.0.1 localhost" >/etc/hosts
: >/etc/resolv.conf

# Pods and nodes share one bridged network. Without a fixed MAC address, a bridge takes a pod's.
ip link set lo up
ip link add cni0 address "02:00:00:00:00:$(printf %02x "$number")" type bridge
ip link set eth0 master cni0 up
ip address add "10.88.$number.1/16" dev cni0
ip link set cni0 up
mkdir -p /etc/cni/net.d
cat >/etc/cni/net.d/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "cni0", "ipam": {
  "type": "host-local", "routes": [{"dst": "10.96.0.0/24", "gw": "10.88.0.1"}],
  "subnet": "10.88.0.0/16", "rangeStart": "10.88.$number.2", "rangeEnd": "10.88.$number.250"}}]}
END

cat >/etc/containerd/config.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/busybox:1.37"
restrict_oom_score_adj = true
disable_hugetlb_controller = true
disable_apparmor = true
cni.bin_dir = "/usr/lib/cni"
END
containerd --log-level warn &
timeout 300 sh -c 'until ctr version >/dev/null 2>&1; do sleep 1; done'
for image in /share/*.tar; do ctr --namespace k8s.io images import "$image"; done

cat >/etc/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [10.88.0.1]
clusterDomain: cluster.local
protectKernelDefaults: true
makeIPTablesUtilChains: false
oomScoreAdj: 0
maxOpenFiles: $(ulimit -Hn)
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 1Mi}
END
/share/kubelet --config /etc/kubelet.yaml --kubeconfig /share/kubeconfig --node-ip "10.88.$number.1" &
wait $!
