"""A Docker swarm of three hosts behind a socket, whose tasks take one step for each request."""

import json
import struct
import threading
from base64 import b64encode
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler
from itertools import count
from socketserver import UnixStreamServer
from urllib.parse import parse_qs, urlsplit

STACK = "com.docker.stack.namespace"
SECRET = b"correct\0horse\n"
_NEXT = {"assigned": "preparing", "preparing": "starting", "starting": "running"}


class Docker:
    def __init__(self):
        self.nodes = {name: _node(name) for name in ("w1", "w2", "w3")}
        self.services, self.tasks, self.networks, self.secrets, self.configs = {}, [], [], [], []
        self.changes = []
        """The method and path of each request that is no GET."""
        self.cat_status = 0
        self.around = lambda changes, answer: answer()
        self._numbers = count(1)

    def add_network(self, name, subnet="10.0.7.0/24", **fields):
        options = {"com.docker.network.driver.overlay.vxlanid_list": "4097", "encrypted": ""}
        network = {"Id": f"id-{name}", "Name": name, "Scope": "swarm", "Driver": "overlay", "Ingress": False}
        ipam = {"Driver": "default", "Config": [{"Subnet": subnet}]}
        self.networks.append(network | {"IPAM": ipam, "Options": options, "Labels": None} | fields)

    def add_secret(self, name, **spec):
        self.secrets.append({"ID": f"id-{name}", "CreatedAt": _time(0), "Spec": {"Name": name, **spec}})

    def add_config(self, name, data):
        self.configs.append({"ID": f"id-{name}", "Spec": {"Name": name, "Data": b64encode(data).decode()}})

    def add(self, name, *hosts, container=(), template=(), state="running", **fields):
        """Add a service of the stack that its name starts with, and a task on each of the hosts."""
        spec = {
            "Name": name,
            "Labels": {STACK: name.partition("_")[0]},
            "Mode": {"Replicated": {"Replicas": len(hosts)}},
            "TaskTemplate": {
                "ContainerSpec": {"Image": "app:1", **dict(container)},
                "Placement": {"Constraints": []},
                **dict(template),
            },
        }
        self._create(spec | fields)
        for slot, host in enumerate(hosts, 1):
            self.add_task(name, 0 if "Global" in self.spec(name)["Mode"] else slot, host, state)

    def add_task(self, name, slot, host, state):
        number = next(self._numbers)
        desired = "shutdown" if state in ("failed", "complete") else "running"
        status = {"State": state, "ContainerStatus": {"ContainerID": f"c{number}"}}
        task = {"ID": f"t{number}", "CreatedAt": _time(number), "ServiceID": f"id-{name}", "Slot": slot}
        self.tasks.append(task | {"NodeID": f"d{host}", "DesiredState": desired, "Status": status})

    def spec(self, name):
        return self.services[f"id-{name}"]["Spec"]

    def slots(self, name):
        """Return the host of each task that has a container, by its slot or else its host."""
        tasks = (e for e in self._tasks_of(f"id-{name}") if e["Status"]["State"] in ("starting", "running"))
        return {each["Slot"] or each["NodeID"][1:]: each["NodeID"][1:] for each in tasks}

    def step(self):
        for task in list(self.tasks):
            state = task["Status"]["State"]
            if self.nodes[task["NodeID"][1:]]["Status"]["State"] != "ready":
                continue
            if task["DesiredState"] == "remove" and state in ("shutdown", "failed", "complete"):
                self.tasks.remove(task)
            elif task["DesiredState"] == "running":
                task["Status"]["State"] = _NEXT.get(state, state)
            elif state not in ("failed", "complete"):
                task["steps"] = task.get("steps", 0) + 1  # stopping takes time
                task["Status"]["State"] = "shutdown" if task["steps"] > 12 else state

    def _tasks_of(self, id_):
        return [each for each in self.tasks if each["ServiceID"] == id_]

    def _create(self, spec):
        ports = spec.get("EndpointSpec", {}).get("Ports", ())
        endpoint = {"Ports": [{"PublishedPort": 30007} | each for each in ports]}
        id_ = f"id-{spec['Name']}"
        self.services[id_] = {"ID": id_, "Version": {"Index": 1}, "Spec": spec, "Endpoint": endpoint}
        return id_

    def _schedule(self, id_):
        """Scale as Docker does: a new task goes to the emptiest allowed host, whatever data that has."""
        spec, tasks = {"Mode": {}} | self.services[id_]["Spec"], self._tasks_of(id_)
        constraints = spec["TaskTemplate"]["Placement"]["Constraints"]
        hosts = [host for host in self.nodes if all(_allows(each, host) for each in constraints)]
        wanted = [each for each in tasks if each["DesiredState"] == "running"]
        if "Global" in spec["Mode"]:
            for task in (each for each in wanted if each["NodeID"][1:] not in hosts):
                task["DesiredState"] = "shutdown"
            for host in set(hosts) - {each["NodeID"][1:] for each in wanted}:
                self.add_task(spec["Name"], 0, host, "assigned")
            return
        replicas = spec["Mode"].get("Replicated", {"Replicas": 1})["Replicas"]
        for task in (each for each in tasks if each["Slot"] > replicas):
            task["DesiredState"] = "remove"
        used = [each["NodeID"][1:] for each in wanted]
        for slot in sorted(set(range(1, replicas + 1)) - {each["Slot"] for each in wanted}):
            used.append(min(hosts, key=used.count))
            self.add_task(spec["Name"], slot, used[-1], "assigned")

    def answer(self, method, url, body):
        self.step()
        parts = urlsplit(url)
        query = {key: values[0] for key, values in parse_qs(parts.query).items()}
        if method == "GET":
            return self._get(parts.path.split("/")[1:], json.loads(query.get("filters", "{}")))
        self.changes.append((method, parts.path))
        match parts.path.split("/")[1:]:
            case ["services", "create"]:
                self._schedule(self._create(body))
            case ["services", id_, "update"]:
                service = self.services[id_]
                assert int(query["version"]) == service["Version"]["Index"]
                service |= {"Spec": body, "Version": {"Index": service["Version"]["Index"] + 1}}
                self._schedule(id_)
            case ["services", id_]:
                del self.services[id_]
            case ["exec", _, "start"]:
                return b"".join(struct.pack(">B3xI", 1, len(e)) + e for e in (SECRET[:3], SECRET[3:]))
        return {"Id": "exec"}

    def _get(self, path, filters):
        match path:
            case ["info"]:
                return {"Swarm": {"ControlAvailable": True, "NodeID": "dw1", "Cluster": {"ID": "theirs"}}}
            case ["nodes"]:
                return list(self.nodes.values())
            case ["nodes", id_]:
                return self.nodes[id_[1:]]
            case ["services"]:
                labels, names = set(filters.get("label", ())), tuple(filters.get("name", [""]))
                found = (each for each in self.services.values() if labels <= each["Spec"]["Labels"].keys())
                return [each for each in found if each["Spec"]["Name"].startswith(names)]
            case ["tasks"]:
                return [
                    each for each in self.tasks if each["ServiceID"] in filters.get("service", self.services)
                ]
            case ["images", *_]:
                return {"Id": "sha256:1"}
            case ["exec", *_]:
                return {"Running": False, "ExitCode": self.cat_status}
        return getattr(self, path[0])


def _node(name):
    return {
        "ID": f"d{name}",
        "Spec": {"Role": "manager" if name == "w1" else "worker", "Availability": "active", "Labels": {}},
        "Description": {"Hostname": name},
        "Status": {"State": "ready"},
    }


def _time(number):
    return f"2020-01-01T00:00:00.{number:09}Z"


def _allows(constraint, host):
    if not constraint.startswith("node.id"):
        return True
    return (constraint[9:] == f"d{host}") is ("==" in constraint)


@contextmanager
def serving(path):
    """Yield a Docker that answers at `path`. If its `around` raises ConnectionError, it hangs up."""
    docker = Docker()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"] or 0)) or "null")
            with suppress(ConnectionError):
                answer = docker.around(
                    self.command != "GET", lambda: docker.answer(self.command, self.path, body)
                )
                self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n")
                self.wfile.write(answer if isinstance(answer, bytes) else json.dumps(answer).encode())

        do_POST = do_DELETE = do_GET  # noqa: N815

    with UnixStreamServer(str(path), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield docker
        finally:
            server.shutdown()
