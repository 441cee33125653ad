"""A Kubernetes cluster: a control plane in this network namespace, and machines with kubelets on its bridge."""

import json
import os
import secrets
import shutil
import subprocess
import tempfile
from functools import partial
from pathlib import Path

import dev_cluster
from machines import GATEWAY, WORK, BindMount, OverlayMachine, host

LOGS = Path(os.environ["ATOLL_KUBERNETES_LOGS"])
CONTROL_PLANE = GATEWAY
TIMEOUT_S = 600
# Tokens are static, so the API server must know every machine that a test may boot.
MACHINE_NAMES = [f"m{number}" for number in range(1, 10)]

wait_until = partial(dev_cluster.wait_until, timeout_s=TIMEOUT_S, interval_s=2)
run = partial(host.run, timeout_s=TIMEOUT_S)

# A host may lack CAP_SYS_RESOURCE, without which no process can lower its OOM score.
CONTAINERD = """version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/pause:test"
restrict_oom_score_adj = true
disable_apparmor = true
[plugins."io.containerd.grpc.v1.cri".cni]
conf_dir = "/run/machine/cni"
[plugins."io.containerd.internal.v1.opt"]
path = "/run/opt"
"""
# All pods use the host's network, but a kubelet is not ready without a CNI configuration.
CNI = {"cniVersion": "0.3.1", "name": "unused", "plugins": [{"type": "loopback"}]}
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"x509": {"clientCAFile": "/run/machine/server.pem"}},
    "clusterDNS": [CONTROL_PLANE],
    "clusterDomain": "cluster.local",
    "evictionHard": {"memory.available": "1Mi"},
    "failSwapOn": False,
    "imageGCHighThresholdPercent": 100,
    "localStorageCapacityIsolation": False,
    "oomScoreAdj": 0,
    "runtimeRequestTimeout": "10m",
    "volumePluginDir": "/run/volume-plugins",
}
# The zeros leave the kernel's connection tracking settings alone.
KUBE_PROXY = {
    "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
    "kind": "KubeProxyConfiguration",
    "clientConnection": {"kubeconfig": "/run/machine/kube-proxy.kubeconfig"},
    "conntrack": {"maxPerCore": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s"},
    "oomScoreAdj": 0,
}
# A kubelet writes these unless they have these values, so the machine gets copies.
KERNEL_SETTINGS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1000000,
    "kernel/keys/root_maxbytes": 25000000,
}


class KubeletMachine(OverlayMachine):
    def __init__(self, kubernetes, name):
        super().__init__(int(name[1:]))
        self.init = ["/run/machine/init.sh", self.address, *kubernetes.images]
        config = self.directory / "config"
        (config / "cni").mkdir(parents=True)
        shutil.copy(kubernetes.certificate, config)
        shutil.copy(Path(__file__).with_name("init.sh"), config)
        (config / "containerd.toml").write_text(CONTAINERD)
        (config / "cni/unused.conflist").write_text(json.dumps(CNI))
        (config / "kubelet.json").write_text(json.dumps(KUBELET))
        (config / "kube-proxy.json").write_text(json.dumps(KUBE_PROXY))
        (config / "kubelet.kubeconfig").write_text(kubernetes.kubeconfig(f"system:node:{name}"))
        (config / "kube-proxy.kubeconfig").write_text(kubernetes.kubeconfig("system:kube-proxy"))
        (LOGS / name).mkdir(exist_ok=True)
        self.bind_mounts += [
            BindMount(config, "/run/machine"),
            BindMount(Path(shutil.which("kubelet")).parent, "/run/bin"),
            BindMount(LOGS / name, "/var/log", "rw"),
            # The kubelet reads the kernel's log.
            BindMount("/dev/null", "/dev/kmsg"),
            *(BindMount(WORK / f"{image}.oci", f"/run/images/{image}.oci") for image in kubernetes.images),
        ]
        for setting, value in KERNEL_SETTINGS.items():
            copy = config / Path(setting).name
            copy.write_text(f"{value}\n")
            self.bind_mounts.append(BindMount(copy, f"/proc/sys/{setting}", "rw"))

    def has_node(self):
        return (self.var_lib / "atoll/identity/node.pem").exists()

    def next_instruction(self):
        """Waits for the agent's next instruction to the node, which deletes the file after executing it."""
        path = Path(f"/proc/{self.pid}/root/run/atoll-agent/default/atoll/instruction")
        wait_until(path.exists, f"the agent on {self.name} instructs the node", interval_s=0.005)
        return path.read_text()


class Kubernetes:
    def __init__(self, images):
        self.images = ["pause", *images]
        self.directory = Path(tempfile.mkdtemp(dir=WORK))
        self.certificate, self.key = self.directory / "server.pem", self.directory / "server.key"
        self.groups = {"admin": "system:masters", "system:kube-proxy": "proxies"}
        self.groups |= {f"system:node:{name}": "system:nodes" for name in MACHINE_NAMES}
        self.tokens = {user: secrets.token_hex() for user in self.groups}
        self.admin_config = self.directory / "kubeconfig"
        self.environment = os.environ | {"KUBECONFIG": str(self.admin_config), "HOME": str(self.directory)}
        self.processes, self.machines = [], {}

    def kubeconfig(self, user):
        authority = run("base64", "--wrap=0", self.certificate).stdout
        cluster = {"server": f"https://{CONTROL_PLANE}:6443", "certificate-authority-data": authority}
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self.tokens[user]}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        }
        return json.dumps({"apiVersion": "v1", "kind": "Config", "current-context": "test", **config})

    def spawn(self, command):
        with open(LOGS / f"{command.split()[0]}.log", "a") as log:
            self.processes.append(subprocess.Popen(command.split(), cwd=self.directory, stdout=log, stderr=log))

    def start(self):
        # One self-signed certificate is the CA and the API server's client certificate for kubelets.
        request = "openssl req -x509 -newkey rsa:2048 -nodes -subj /O=system:masters/CN=kubernetes"
        run(*request.split(), "-keyout", self.key, "-out", self.certificate)
        # rustls does not accept a CA as a server's certificate.
        request = f"""openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=kube-apiserver
            -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:{CONTROL_PLANE},IP:10.96.0.1"""
        files = ["-keyout", self.directory / "serving.key", "-out", self.directory / "serving.pem"]
        run(*request.split(), "-CA", self.certificate, "-CAkey", self.key, *files)
        users = (f"{self.tokens[user]},{user},{user},{group}\n" for user, group in self.groups.items())
        (self.directory / "tokens.csv").write_text("".join(users))
        self.admin_config.write_text(self.kubeconfig("admin"))
        self.admin_config.chmod(0o600)
        (self.directory / "Corefile").write_text(
            ".:53 {\nkubernetes cluster.local {\nkubeconfig kubeconfig test\n}\n}\n"
        )
        self.spawn("etcd --data-dir=etcd --unsafe-no-fsync")
        self.spawn(
            f"""kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address={CONTROL_PLANE}
            --service-cluster-ip-range=10.96.0.0/24 --allow-privileged --authorization-mode=Node,RBAC
            --token-auth-file=tokens.csv --tls-cert-file=serving.pem --tls-private-key-file=serving.key
            --kubelet-client-certificate=server.pem --kubelet-client-key=server.key
            --kubelet-preferred-address-types=InternalIP --service-account-issuer=https://kubernetes.default.svc
            --service-account-key-file=server.key --service-account-signing-key-file=server.key"""
        )
        wait_until(lambda: self.kubectl("get --raw /readyz", check=False).returncode == 0, "the API server is ready")
        common = "--kubeconfig=kubeconfig --leader-elect=false --secure-port=0"
        self.spawn(f"kube-controller-manager {common} --root-ca-file=server.pem")
        self.spawn(f"kube-scheduler {common}")
        self.spawn("coredns")
        for name in MACHINE_NAMES[:3]:
            self.add_machine(name)
        wait_until(lambda: sum(map(is_ready, self.get("nodes"))) == 3, "the kubelets are ready")

    def stop(self):
        for machine in self.machines.values():
            machine.destroy()
        for process in self.processes:
            process.kill()
            process.wait()
        shutil.rmtree(self.directory)

    def add_machine(self, name):
        self.machines[name] = KubeletMachine(self, name)
        self.machines[name].boot()

    def delete_machine(self, name):
        """Destroys a machine with its disk, and deletes its Node as a cloud controller does."""
        self.machines.pop(name).destroy()
        self.kubectl(f"delete node {name}")

    def running_machines(self):
        return [machine for _, machine in sorted(self.machines.items())]

    def kubectl(self, arguments, **options):
        return run("kubectl", *arguments.split(), env=self.environment, **options)

    def helm(self, arguments, **options):
        return run("helm", *arguments.split(), env=self.environment, timeout_s=TIMEOUT_S + 60, **options)

    def get(self, arguments):
        result = json.loads(self.kubectl(f"get {arguments} --output json").stdout)
        return result.get("items", result)


def is_ready(resource):
    conditions = resource["status"].get("conditions", [])
    return any(condition["type"] == "Ready" and condition["status"] == "True" for condition in conditions)
