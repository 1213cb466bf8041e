"""A stand-in for the kubelet, DNS and a volume provisioner, which runs containers as processes.

Each new pod gets a new loopback address. Mount paths and pod DNS names are rewritten in commands
and variables. Security contexts, resource limits, preStop hooks and liveness probes are ignored.
"""

import base64
import itertools
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

import httpx

from sprawl.operator.status import timestamp
from tests.support.programs.child_process import ROOT

IMAGE = "sprawl:test"
"""The image of this source tree."""

_PROGRAMS = {
    "/app/sprawl": [str(Path(sys.executable).with_name("sprawl"))],
    "/app/sprawl-operator": [sys.executable, "-m", "sprawl.operator.main"],
    "/app/venv/bin/python": [sys.executable],
}
_RESTART_DELAY_S = 3
_VOLUME_SYNC_S = 3


class Kubelet:
    """Serves three hosts in three zones. ``pods`` has the running pods by uid.

    ``images`` has the source tree of each image that can be pulled.
    """

    def __init__(self, plane):
        self.plane = plane
        self.pods = {}
        self.images = {IMAGE: ROOT}
        numbers = itertools.count()
        self.addresses = defaultdict(lambda: "127.1.{}.1{:02}".format(*divmod(next(numbers), 100)))
        # Like the kubelet's probes, these do not verify certificates.
        self.probes = httpx.Client(verify=False, trust_env=False, timeout=5)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self):
        for zone in "abc":
            labels = {"kubernetes.io/hostname": f"host-{zone}", "topology.kubernetes.io/zone": zone}
            status = {"capacity": {"cpu": "64", "memory": "64Gi", "pods": "100"}}
            node = {"metadata": {"name": f"host-{zone}", "labels": labels}, "status": status}
            self.plane.request("POST", "/api/v1/nodes", node)
        storage = {
            "metadata": {
                "name": "local",
                "annotations": {"storageclass.kubernetes.io/is-default-class": "true"},
            },
            "provisioner": "test/local",
            "allowVolumeExpansion": True,
        }
        self.plane.request("POST", "/apis/storage.k8s.io/v1/storageclasses", storage)
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._stop.set()
        self._thread.join()
        for pod in self.pods.values():
            pod.kill()
        self.probes.close()

    def find(self, prefix):
        """Return the pod whose name starts with ``prefix``."""
        return next(pod for pod in list(self.pods.values()) if pod.name.startswith(prefix))

    def _run(self):
        while not self._stop.wait(0.5):
            try:
                self._provision()
                self._sync()
            except httpx.HTTPStatusError as error:
                if error.response.status_code not in (404, 409):
                    raise

    def _provision(self):
        for claim in self.plane.request("GET", "/api/v1/persistentvolumeclaims")["items"]:
            reference = {key: claim["metadata"][key] for key in ("name", "namespace", "uid")}
            directory = self.plane.directory / "volumes" / reference["uid"]
            if not directory.exists():
                directory.mkdir(parents=True)
                spec = {
                    "claimRef": reference,
                    "storageClassName": "local",
                    "accessModes": ["ReadWriteOnce"],
                    "capacity": claim["spec"]["resources"]["requests"],
                    "hostPath": {"path": str(directory)},
                }
                volume = {"metadata": {"name": reference["uid"]}, "spec": spec}
                self.plane.request("POST", "/api/v1/persistentvolumes", volume)

    def _sync(self):
        listed = self.plane.request("GET", "/api/v1/pods")["items"]
        scheduled = {pod["metadata"]["uid"]: pod for pod in listed if "nodeName" in pod["spec"]}
        for uid in self.pods.keys() - scheduled.keys():
            pod = self.pods.pop(uid)
            pod.kill()
            # Names are resolved only once, so peers may still be waiting for a pod that never ran.
            if pod.environment:
                del self.addresses[pod.name]
        for uid, resource in scheduled.items():
            if uid not in self.pods:
                self.pods[uid] = _Pod(self, resource["metadata"])
            self.pods[uid].sync(resource)


class _Pod:
    def __init__(self, kubelet, metadata):
        self.name = metadata["name"]
        self.address = kubelet.addresses[self.name]
        self.environment = {}
        self.volumes = {}
        self._kubelet, self._plane = kubelet, kubelet.plane
        self._api = f"/api/v1/namespaces/{metadata['namespace']}"
        self._directory = self._plane.directory / "pods" / metadata["uid"]
        self._processes, self._restart_at, self._started = {}, {}, set()
        self._ready_until_s = defaultdict(float)
        self._mounted_at, self._reported, self._kill_at = 0, None, None

    def kill(self):
        for process in list(self._processes.values()):
            if process.poll() is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()

    def sync(self, resource):
        self._resource, spec = resource, resource["spec"]
        if "deletionTimestamp" in resource["metadata"]:
            self._terminate()
            return
        if time.monotonic() > self._mounted_at + _VOLUME_SYNC_S:
            self._mounted_at = time.monotonic()
            self.volumes = {
                volume["name"]: self._mount(volume) for volume in spec.get("volumes", [])
            }
        if any(container["image"] not in self._kubelet.images for container in spec["containers"]):
            self._report("Pending", "ImagePullBackOff", False)
        elif any(self._run(init, is_init=True) != 0 for init in spec.get("initContainers", [])):
            self._report("Pending", "PodInitializing", False)
        elif {self._run(container) for container in spec["containers"]} != {None}:
            self._report("Running", "CrashLoopBackOff", False)
        else:
            self._report("Running", None, all(map(self._is_ready, spec["containers"])))

    def _get(self, path):
        return self._plane.http.get(f"{self._api}/{path}").raise_for_status().json()

    def _terminate(self):
        metadata = self._resource["metadata"]
        if self._kill_at is None:
            self._kill_at = time.monotonic() + metadata["deletionGracePeriodSeconds"]
            for process in self._processes.values():
                process.terminate()
        has_exited = all(process.poll() is not None for process in self._processes.values())
        if has_exited or time.monotonic() > self._kill_at:
            options = {"gracePeriodSeconds": 0, "preconditions": {"uid": metadata["uid"]}}
            self._plane.request("DELETE", f"{self._api}/pods/{self.name}", options)

    def _mount(self, volume):
        if claim := volume.get("persistentVolumeClaim"):
            uid = self._get(f"persistentvolumeclaims/{claim['claimName']}")["metadata"]["uid"]
            return self._plane.directory / "volumes" / uid
        directory = self._directory / volume["name"]
        directory.mkdir(parents=True, exist_ok=True)
        files = self._secret(volume["secret"]["secretName"]) if "secret" in volume else {}
        for item in volume.get("downwardAPI", {}).get("items", []):
            entries = self._field(item["fieldRef"]).items()
            files[item["path"]] = "\n".join(f'{key}="{value}"' for key, value in entries)
        for name, text in files.items():
            path, staged = directory / name, self._directory / "staged"
            if not path.exists() or path.read_bytes() != text.encode():
                staged.write_text(text)
                staged.chmod(0o440)
                staged.replace(path)
        return directory

    def _secret(self, name):
        data = self._get(f"secrets/{name}")["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    def _field(self, reference):
        section, field, key = re.fullmatch(
            r"(\w+)\.(\w+)(?:\['(.+)'\])?", reference["fieldPath"]
        ).groups()
        value = (self._resource | {"status": {"podIP": self.address}})[section][field]
        return value.get(key, "") if key else value

    def _value(self, variable):
        match variable.get("valueFrom"):
            case {"fieldRef": reference}:
                return self._field(reference)
            case {"secretKeyRef": reference}:
                return self._secret(reference["name"])[reference["key"]]
            case {"configMapKeyRef": reference}:
                return self._get(f"configmaps/{reference['name']}")["data"][reference["key"]]
        return variable.get("value", "")

    def _run(self, container, is_init=False):
        """Start or restart a container if that is due. Return its exit status, or None."""
        name, now = container["name"], time.monotonic()
        if process := self._processes.get(name):
            status = process.poll()
            if (
                status is None
                or is_init
                or now < self._restart_at.setdefault(name, now + _RESTART_DELAY_S)
            ):
                return status
            del self._restart_at[name]
        self._processes[name] = self._start(container)
        return None

    def _start(self, container):
        # There is no network namespace, so the default of 0.0.0.0 would leave loopback.
        environment = {
            "PATH": os.defpath,
            "PYTHONPATH": str(self._kubelet.images[container["image"]]),
            "HOME": str(self._directory),
            "SPRAWL_HTTP_ADDR": self.address,
        }
        mounts = {
            m["mountPath"]: str(self.volumes[m["name"]]) for m in container.get("volumeMounts", [])
        }

        def localize(text):
            text = re.sub(r"\$\((\w+)\)", lambda m: environment.get(m[1], m[0]), text)
            text = re.sub(
                r"([\w-]+)\.[\w-]+\.[\w-]+\.svc", lambda m: self._kubelet.addresses[m[1]], text
            )
            return re.sub(rf"(?<!\S)({'|'.join(mounts)})", lambda m: mounts.get(m[1], ""), text)

        for variable in container.get("env", []):
            environment[variable["name"]] = localize(self._value(variable))
        program, *arguments = map(
            localize, container.get("command", ["/app/sprawl"]) + container.get("args", [])
        )
        self._directory.mkdir(parents=True, exist_ok=True)
        if program == "/app/sprawl-operator":
            account = f"{self._api}/serviceaccounts/{self._resource['spec']['serviceAccountName']}"
            token = self._plane.request(
                "POST", f"{account}/token", {"spec": {"expirationSeconds": 86_400}}
            )
            self._plane.write_kubeconfig(self._directory / "kubeconfig", token["status"]["token"])
            arguments.append(f"--kubeconfig={self._directory / 'kubeconfig'}")
        command = _PROGRAMS.get(program, [program])
        self.environment |= environment
        with (self._plane.directory / f"{self.name}.log").open("ab") as log:
            return subprocess.Popen(
                [*command, *arguments],
                cwd=self._directory,
                env=environment,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def _is_ready(self, container):
        if container["name"] not in self._started and not self._probe(container, "startupProbe"):
            return False
        name = container["name"]
        self._started.add(name)
        if self._probe(container, "readinessProbe"):
            # A kubelet reports a failure only after ``failureThreshold`` probes in a row.
            if probe := container.get("readinessProbe"):
                grace_s = (probe["failureThreshold"] - 1) * probe["periodSeconds"]
                self._ready_until_s[name] = time.monotonic() + grace_s
            return True
        return time.monotonic() < self._ready_until_s[name]

    def _probe(self, container, kind):
        if kind not in container:
            return True
        get = container[kind]["httpGet"]
        port = next(p["containerPort"] for p in container["ports"] if p["name"] == get["port"])
        with suppress(httpx.TransportError):
            url = f"{get['scheme'].lower()}://{self.address}:{port}{get['path']}"
            return self._kubelet.probes.get(url).is_success
        return False

    def _report(self, phase, waiting, is_ready):
        if self._reported == (phase, waiting, is_ready):
            return
        state = (
            {"waiting": {"reason": waiting}} if waiting else {"running": {"startedAt": timestamp()}}
        )
        status = {
            "phase": phase,
            "podIP": self.address,
            "conditions": [
                {"type": "Ready", "status": str(is_ready), "lastTransitionTime": timestamp()}
            ],
            "containerStatuses": [
                {"name": container["name"], "ready": is_ready, "state": state}
                for container in self._resource["spec"]["containers"]
            ],
        }
        guard = {"resourceVersion": self._resource["metadata"]["resourceVersion"]}
        self._plane.request(
            "PATCH", f"{self._api}/pods/{self.name}/status", {"metadata": guard, "status": status}
        )
        self._reported = phase, waiting, is_ready
