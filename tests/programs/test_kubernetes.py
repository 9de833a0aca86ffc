"""Three nodes of Kubernetes, each on its own engine.

`make trial NAME=programs PART=kubernetes` runs it (docs/guides/kubernetes.md).
"""

import contextlib
import json
import re
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.programs.daemons import PAUSE_IMAGE, WEB_IMAGE, Ishmael, cni_folder, require
from tests.programs.host import Host, Network, running_host
from tests.sampling import only_in_trial
from tests.support.servers.registry import tool

pytestmark = [
    pytest.mark.root,
    pytest.mark.timeout(1800),
    only_in_trial("programs"),
]

CONTROL_PLANE = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler")
PROGRAMS = (*CONTROL_PLANE, "kubeadm", "kubectl", "kubelet", "kube-proxy", "cri-dockerd")
CRI_SOCKET = "unix:///run/cri-dockerd.sock"
PKI = "/etc/kubernetes/pki"
ADMIN = "/etc/kubernetes/super-admin.conf"
NODES = {"first": "10.244.1.0/24", "second": "10.244.2.0/24", "third": "10.244.3.0/24"}
"""The subnet of each node's pods. The first node also has the control plane."""
UPGRADED = "second"
"""The node whose engine begins as the former version."""
POD_NETWORK = "10.244.0.0/16"
SERVICE = "10.96.0.80"
CLUSTER_DNS = "10.96.0.10"
NODE_PORT = 30080
REPLICAS = len(NODES)
DISK_BYTES = 2 << 30
"""The size of each node's /var/lib."""
KUBEADM = """
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: %(address)s}
nodeRegistration: {criSocket: "%(socket)s"}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: %(version)s
encryptionAlgorithm: ECDSA-P256
"""
KUBELET = f"""
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: {CRI_SOCKET}
cgroupDriver: cgroupfs
authentication: {{x509: {{clientCAFile: {PKI}/ca.crt}}}}
volumePluginDir: /var/lib/kubelet/volume-plugins
resolvConf: ""
clusterDNS: [{CLUSTER_DNS}]
# The machine is not the kubelet's: it must accept its kernel, its swap and its use of memory.
protectKernelDefaults: true
failSwapOn: false
failCgroupV1: false
oomScoreAdj: 0
# The thresholds for the disk are the defaults.
evictionHard: {{memory.available: 1Mi, nodefs.available: 10%, imagefs.available: 15%}}
evictionPressureTransitionPeriod: 10s
"""
CNI = """{
  "cniVersion": "1.0.0",
  "name": "pods",
  "plugins": [
    {"type": "bridge", "isDefaultGateway": true, "hairpinMode": true, "ipam": {"type": "host-local", "subnet": "%s"}},
    {"type": "portmap", "capabilities": {"portMappings": true}}
  ]
}"""
WEB = f"""
apiVersion: v1
kind: Secret
metadata: {{name: web}}
stringData: {{password: swordfish}}
---
apiVersion: v1
kind: Service
metadata: {{name: web}}
spec:
  type: NodePort
  clusterIP: {SERVICE}
  selector: {{app: web}}
  ports: [{{port: 80, targetPort: 8080, nodePort: {NODE_PORT}}}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {{name: web}}
spec:
  replicas: {REPLICAS}
  selector: {{matchLabels: {{app: web}}}}
  template:
    metadata: {{labels: {{app: web}}}}
    spec:
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector: {{matchLabels: {{app: web}}}}
          matchLabelKeys: [pod-template-hash]
      volumes:
        - {{name: secret, secret: {{secretName: web}}}}
        - {{name: shared, emptyDir: {{}}}}
      initContainers:
        - name: prepare
          image: {WEB_IMAGE}:1
          command: [cp, /secret/password, /shared/]
          volumeMounts: [{{name: secret, mountPath: /secret}}, {{name: shared, mountPath: /shared}}]
      containers:
        - name: web
          image: {WEB_IMAGE}:1
          volumeMounts: [{{name: shared, mountPath: /shared}}]
          readinessProbe: {{httpGet: {{port: 8080}}, periodSeconds: 2, timeoutSeconds: 10}}
          livenessProbe: {{exec: {{command: ["true"]}}, periodSeconds: 5, timeoutSeconds: 10}}
          # The other nodes send requests to a pod until they learn that it is ending.
          lifecycle: {{preStop: {{sleep: {{seconds: 10}}}}}}
"""
NEWCOMER = f"""
apiVersion: v1
kind: Pod
metadata: {{generateName: newcomer-}}
spec:
  nodeName: {UPGRADED}
  containers: [{{name: web, image: "{WEB_IMAGE}:1"}}]
"""
COLLECTOR = f"""
apiVersion: v1
kind: Pod
metadata: {{name: collector}}
spec:
  nodeName: third
  volumes:
    - {{name: links, hostPath: {{path: /var/log}}}}
    - {{name: ishmael-logs, hostPath: {{path: /var/lib/ishmael/containers}}}}
  containers:
    - name: advised
      image: {WEB_IMAGE}:1
      volumeMounts:
        - {{name: links, mountPath: /var/log, readOnly: true}}
        - {{name: ishmael-logs, mountPath: /var/lib/ishmael/containers, readOnly: true}}
    - name: unchanged
      image: {WEB_IMAGE}:1
      command: [sh, -c, "trap exit TERM; echo listening; sleep 1000 & wait"]
      volumeMounts: [{{name: links, mountPath: /var/log, readOnly: true}}]
"""
FAILING = f"""
apiVersion: v1
kind: Pod
metadata: {{name: hungry}}
spec:
  nodeName: {UPGRADED}
  restartPolicy: Never
  containers:
    - {{name: eat, image: "{WEB_IMAGE}:1", command: [tail, /dev/zero], resources: {{limits: {{memory: 16Mi}}}}}}
---
apiVersion: v1
kind: Pod
metadata: {{name: broken}}
spec:
  nodeName: {UPGRADED}
  containers:
    - {{name: app, image: "{WEB_IMAGE}:1", command: [sh, -c, "exit 3"]}}
    - {{name: sidecar, image: "{WEB_IMAGE}:1"}}
"""


class Cluster:
    """The nodes, with the control plane as plain processes.

    Attributes:
        engines: The engine of each node, by the node's name.
        host: The host of the control plane.
    """

    def __init__(self, engines: dict[str, Ishmael], network: Network) -> None:
        self.engines = engines
        self.host = engines["first"].host
        self.network = network
        self.host.environment["KUBECONFIG"] = ADMIN

    def start(self) -> None:
        self._start_control_plane()
        for engine in self.engines.values():
            self._join(engine)
        for name, engine in self.engines.items():
            self._wait_until_succeeds(engine.host, "wait", f"node/{name}", "--for=condition=Ready", "--timeout=10s")
            _start(
                engine.host,
                f"kube-proxy --kubeconfig={ADMIN} --cluster-cidr={POD_NETWORK} --oom-score-adj=0 "
                "--conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0",
            )
        self._wait_until_succeeds(self.host, "get", "serviceaccount", "default")

    def _start_control_plane(self) -> None:
        host = self.host
        version = host.run("kubeadm", "version", "--output=short").partition("-")[0]
        host.write("/etc/kubeadm.yaml", KUBEADM % {"address": host.address, "socket": CRI_SOCKET, "version": version})
        for phase in ("certs", "kubeconfig"):
            host.run("kubeadm", "init", "phase", phase, "all", "--config=/etc/kubeadm.yaml")
        _start(host, "etcd --data-dir=/var/lib/etcd --unsafe-no-fsync --log-level=error")
        _start(
            host,
            "kube-apiserver --etcd-servers=http://127.0.0.1:2379 --service-cluster-ip-range=10.96.0.0/12 "
            f"--client-ca-file={PKI}/ca.crt --tls-cert-file={PKI}/apiserver.crt "
            f"--tls-private-key-file={PKI}/apiserver.key --service-account-issuer=https://kubernetes.default.svc "
            f"--service-account-key-file={PKI}/sa.pub --service-account-signing-key-file={PKI}/sa.key "
            f"--kubelet-client-certificate={PKI}/apiserver-kubelet-client.crt "
            f"--kubelet-client-key={PKI}/apiserver-kubelet-client.key --kubelet-preferred-address-types=InternalIP",
        )
        self._wait_until_succeeds(host, "get", "--raw=/readyz")
        _start(
            host,
            f"kube-controller-manager --kubeconfig={ADMIN} --leader-elect=false --secure-port=0 "
            f"--service-account-private-key-file={PKI}/sa.key --root-ca-file={PKI}/ca.crt "
            "--flex-volume-plugin-dir=/var/lib/kubelet/volume-plugins",
        )
        _start(host, f"kube-scheduler --kubeconfig={ADMIN} --leader-elect=false --secure-port=0")

    def _join(self, engine: Ishmael) -> None:
        """Start a node. It reaches the pods of the others by plain routes."""
        host = engine.host
        engine.start()
        engine.publish_images()
        if host is not self.host:
            for path in (ADMIN, f"{PKI}/ca.crt"):
                host.write(path, self.host.path(path).read_text())
        host.write("/etc/kubelet.yaml", KUBELET)
        host.write("/etc/cni/net.d/pods.conflist", CNI % NODES[host.name])
        for other in NODES.keys() - {host.name}:
            host.run("ip", "route", "add", NODES[other], "via", self.engines[other].host.address)
        _start(
            host,
            f"cri-dockerd --container-runtime-endpoint={CRI_SOCKET} --network-plugin=cni --cni-bin-dir={cni_folder()} "
            f"--pod-infra-container-image={PAUSE_IMAGE} --streaming-bind-addr=127.0.0.1:0",
        )
        host.wait_for(host.path(CRI_SOCKET.removeprefix("unix://")).exists, "cri-dockerd listens")
        _start(host, f"kubelet --kubeconfig={ADMIN} --config=/etc/kubelet.yaml --minimum-image-ttl-duration=0")

    def _wait_until_succeeds(self, watched: Host, *arguments: str) -> None:
        """Repeat a command of kubectl. Fail at once if a service of `watched` ends."""
        what = f"`kubectl {' '.join(arguments)}` succeeds"
        watched.wait_for(lambda: self.host.attempt("kubectl", *arguments).returncode == 0, what)

    def kubectl(self, *arguments: str, data: str = "") -> str:
        return self.host.run("kubectl", *arguments, data=data)

    def pods(self) -> dict[str, Any]:
        """Return the status of each pod by its name."""
        pods = json.loads(self.kubectl("get", "pods", "--output=json"))["items"]
        return {pod["metadata"]["name"]: pod["status"] for pod in pods}

    def placement(self) -> dict[str, str]:
        """Return the node of each pod of the Deployment, by the pod's name."""
        pods = json.loads(self.kubectl("get", "pods", "--selector=app=web", "--output=json"))["items"]
        return {pod["metadata"]["name"]: pod["spec"].get("nodeName", "") for pod in pods}

    def pod_on(self, node: str) -> str:
        (pod,) = (pod for pod, found in self.placement().items() if found == node)
        return pod

    def wait_until_served(self, version: int) -> None:
        self.kubectl("rollout", "status", "deployment/web", "--timeout=200s")
        self.host.wait_for(lambda: len(self.placement()) == REPLICAS, "the old pods are gone")
        self.host.wait_for(lambda: self.pages() == {f"version {version}"}, f"version {version} is served")

    def pages(self) -> set[str]:
        """Return what the service answers to another host, at the port of each node."""
        return {self.network.get(f"{engine.host.address}:{NODE_PORT}") for engine in self.engines.values()}

    def wait_until_pods_reach_each_other(self) -> None:
        """Request the service from each of its pods, until each has been answered by all of them."""
        pods = set(self.placement())
        requests = f"for _ in $(seq 30); do wget -qO- {SERVICE}/name || exit; done"

        def answerers(pod: str) -> set[str]:
            return set(self.kubectl("exec", pod, "--", "sh", "-c", requests).split())

        self.host.wait_for(lambda: all(answerers(pod) == pods for pod in pods), "the pods reach each other")

    def assert_clean(self) -> None:
        for engine in self.engines.values():
            engine.assert_clean()


def _start(host: Host, command: str) -> None:
    host.start(command.split()[0], *command.split())


def _mount_own_disk(host: Host) -> None:
    """Give a node a disk that only it fills, because the kubelet acts on its free space."""
    image = host.folder / "disk.img"
    host.run("mkfs.ext4", "-q", "-m", "0", str(image), f"{DISK_BYTES >> 10}k")
    host.run("mount", "-o", "loop", str(image), "/var/lib")


def while_running(action: Callable[[], object]) -> Iterator[None]:
    """Run an action on a thread. Yield five times a second until it has ended, and once after that."""
    with ThreadPoolExecutor() as pool:
        running = pool.submit(action)
        while wait([running], timeout=0.2).not_done:
            yield
        running.result()
    yield


@pytest.fixture(scope="module")
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    require(*PROGRAMS, guide="docs/guides/kubernetes.md")
    with contextlib.closing(Network()) as network, contextlib.ExitStack() as stack:
        hosts = [stack.enter_context(running_host(name, network)) for name in NODES]
        for host in hosts:
            _mount_own_disk(host)
        cluster = Cluster({host.name: Ishmael(host, is_former=host.name == UPGRADED) for host in hosts}, network)
        cluster.start()
        print(cluster.kubectl("get", "nodes", "--output=wide"))
        print(cluster.host.run("sh", "-c", "cri-dockerd --version 2>&1"))
        yield cluster
        if request.session.testsfailed:
            print(*(host.log_tails() for host in hosts), sep="\n")


def test_an_application_is_deployed_on_all_nodes_updated_and_removed(cluster: Cluster) -> None:
    cluster.kubectl("apply", "--filename=-", data=WEB)
    cluster.wait_until_served(1)
    cluster.kubectl("set", "image", "deployment/web", f"web={WEB_IMAGE}:2")
    cluster.wait_until_served(2)
    assert sorted(cluster.placement().values()) == sorted(NODES)
    cluster.wait_until_pods_reach_each_other()
    for node, engine in cluster.engines.items():
        pod = cluster.pod_on(node)
        assert cluster.kubectl("logs", pod) == "listening"
        assert cluster.kubectl("exec", pod, "--", "cat", "/shared/password") == "swordfish"
        assert cluster.kubectl("exec", pod, "--", "wget", "-qO-", SERVICE) == "version 2"
        assert set(engine.docker("ps", "--format", '{{.Label "io.kubernetes.pod.name"}}').split()) == {pod}
        assert {"container", "link", "mount", "cgroup", "file"} == {found.split()[0] for found in engine.leftovers()}
    cluster.kubectl("delete", "--filename=-", data=WEB)
    cluster.assert_clean()


def test_pods_survive_crashes_and_an_upgrade_of_one_engine(cluster: Cluster) -> None:
    def containers() -> set[tuple[str, str, int]]:
        statuses = [status for pod in cluster.pods().values() for status in pod["containerStatuses"]]
        return {(found["containerID"], json.dumps(found["state"]), found["restartCount"]) for found in statuses}

    engine = cluster.engines[UPGRADED]
    cluster.kubectl("apply", "--filename=-", data=WEB)
    cluster.wait_until_served(1)
    cluster.wait_until_pods_reach_each_other()
    survivor = cluster.pod_on(UPGRADED)
    address = cluster.pods()[survivor]["podIP"]
    for disturb in (engine.crash, engine.upgrade, engine.crash):
        before = containers()
        for _ in while_running(disturb):
            assert cluster.pages() == {"version 1"}
            # The service would also answer if it had given up this pod.
            assert cluster.host.run("curl", "--silent", "--max-time", "5", f"{address}:8080/name") == survivor
        # When a new pod is ready, the node's kubelet has also looked at the old ones again.
        newcomer = cluster.kubectl("create", "--filename=-", "--output=name", data=NEWCOMER)
        cluster.kubectl("wait", newcomer, "--for=condition=Ready", "--timeout=200s")
        cluster.wait_until_served(1)
        assert before < containers()
    cluster.wait_until_pods_reach_each_other()
    for pod in cluster.pods():  # cri-dockerd writes this file, in the engine's folder.
        assert f"nameserver {CLUSTER_DNS}" in cluster.kubectl("exec", pod, "--", "cat", "/etc/resolv.conf")
    assert {restarts for _, _, restarts in containers()} == {0}
    cluster.kubectl("delete", "--filename=-", data=WEB)
    cluster.kubectl("delete", "pods", "--all")
    cluster.assert_clean()


def test_a_drain_moves_the_pods_and_leaves_nothing_on_the_node(cluster: Cluster) -> None:
    def drain() -> None:
        cluster.kubectl("drain", "third", "--delete-emptydir-data", "--timeout=200s")
        cluster.kubectl("rollout", "status", "deployment/web", "--timeout=200s")

    engine = cluster.engines["third"]
    cluster.kubectl("apply", "--filename=-", data=WEB)
    cluster.wait_until_served(1)
    cluster.wait_until_pods_reach_each_other()
    before, evicted = cluster.placement(), cluster.pod_on("third")
    for _ in while_running(drain):
        assert cluster.pages() == {"version 1"}
    cluster.wait_until_served(1)
    after = cluster.placement()
    assert before.keys() - after.keys() == {evicted}
    assert set(after.values()) == {"first", "second"}
    cluster.wait_until_pods_reach_each_other()
    engine.assert_clean()
    explanation = engine.docker("why", f"default/{evicted}")
    print(explanation)
    assert explanation.startswith(f"root (with cri-dockerd) stopped web in pod default/{evicted}")
    cluster.kubectl("uncordon", "third")
    cluster.kubectl("delete", "--filename=-", data=WEB)
    cluster.assert_clean()


def test_a_log_collector_reads_the_output_of_pods_if_it_mounts_the_engines_folder(cluster: Cluster) -> None:
    """As docs/guides/kubernetes.md advises."""

    def collected_by(container: str) -> str:
        script = "cat /var/log/containers/collector_*.log"
        return cluster.host.attempt("kubectl", "exec", "collector", "-c", container, "--", "sh", "-c", script).stdout

    cluster.kubectl("apply", "--filename=-", data=COLLECTOR)
    cluster.kubectl("wait", "pod/collector", "--for=condition=Ready", "--timeout=200s")
    cluster.host.wait_for(lambda: collected_by("advised").count("listening") == 2, "both logs are read")
    assert collected_by("unchanged") == ""
    cluster.kubectl("delete", "--filename=-", data=COLLECTOR)
    cluster.assert_clean()


def test_docker_why_explains_pods_whose_containers_the_kubelet_has_removed(cluster: Cluster) -> None:
    def have_failed() -> bool:
        pods = cluster.pods()
        restarts = [found["restartCount"] for found in pods["broken"].get("containerStatuses", ())]
        return pods["hungry"]["phase"] == "Failed" and max(restarts, default=0) >= 2

    engine = cluster.engines[UPGRADED]
    cluster.kubectl("apply", "--filename=-", data=FAILING)
    cluster.host.wait_for(have_failed, "both pods have failed")
    assert cluster.pods()["hungry"]["containerStatuses"][0]["state"]["terminated"]["reason"] == "OOMKilled"
    cluster.kubectl("delete", "--filename=-", data=FAILING)
    engine.assert_clean()
    hungry, broken = engine.docker("why", "default/hungry"), engine.docker("why", "default/broken")
    print(hungry, broken, engine.docker("why"), sep="\n\n")
    assert "eat in pod default/hungry ran out of memory" in hungry
    assert "its limit of 16 MiB" in hungry
    assert broken.startswith("app in pod default/broken failed")
    assert "each time with exit code 3" in broken
    elsewhere = cluster.host.attempt(tool("docker"), "why", "default/broken")
    assert "the log has no object named 'default/broken'" in elsewhere.stderr


def test_no_pod_is_evicted_if_deleting_unused_images_frees_enough(cluster: Cluster) -> None:
    engine = cluster.engines[UPGRADED]
    host = engine.host
    kubelet_log = host.folder / "kubelet.log"
    pod = cluster.kubectl("create", "--filename=-", "--output=name", data=NEWCOMER)
    cluster.kubectl("wait", pod, "--for=condition=Ready", "--timeout=200s")
    running = engine.docker("ps", "--quiet")
    for _ in range(3):
        offset = kubelet_log.stat().st_size
        # An eighth of the disk, with the layer's archive.
        script = f"cd {host.folder}; head -c {DISK_BYTES // 16} /dev/urandom > blob; tar c blob | $0 import - unused"
        host.run("sh", "-ec", script, tool("docker"))
        free_bytes = int(host.run("df", "--output=avail", "-B1", "/var/lib").split()[-1])
        host.run("fallocate", "--length", str(free_bytes - DISK_BYTES * 11 // 100), "/var/lib/filler")
        decisions = re.compile(rb"able to reduce resource pressure|must evict|over the high threshold")
        host.wait_for(partial(_finds, decisions, kubelet_log, offset), "the kubelet has acted")
        host.wait_for(lambda: not engine.docker("images", "--quiet", "unused"), "the image is deleted")
        host.run("rm", "/var/lib/filler")
    assert b"must evict" not in kubelet_log.read_bytes()
    assert engine.docker("ps", "--quiet") == running
    cluster.kubectl("wait", f"node/{UPGRADED}", "--for=condition=DiskPressure=False", "--timeout=200s")
    cluster.kubectl("delete", pod)
    cluster.assert_clean()


def _finds(pattern: re.Pattern[bytes], log: Path, offset: int) -> bool:
    return pattern.search(log.read_bytes(), offset) is not None
