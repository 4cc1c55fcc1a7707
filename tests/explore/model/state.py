"""The swarm as the operator's accepted commands and the injected faults define it."""

import pickle
from collections import Counter
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import product
from typing import Final, NamedTuple

ATTACHED: Final = "@attached"
OUTSIDE: Final = "outside"
"""A host without daemons. It is a client of published ports, the tasks' destination, and the DNS server."""
OUTSIDE_ADDRESS: Final = "10.133.0.31"
OUTSIDE_NAME: Final = "out.test"
ROTATING_NAME: Final = "store.pool.test"
ROTATING_POOL: Final = "198.18.0.0/15"
"""Further addresses of OUTSIDE. Each answer for the name has eight new ones, and never the first."""
SERVICES: Final = ("sa", "sb", "sc", "sd")
JOBS: Final = ("ja", "jb")
DATA_FOLDER: Final = "/srv"
SLOT: Final = "{{.Task.Slot}}"
NETWORKS: Final = ("n1", "n2", "n3")
CONTAINERS: Final = ("b1", "b2", "b3")
DOCKER_CONTAINERS: Final = ("d1", "d2", "d3", "d4")
ENGINE_HOST: Final = "w1"
UNABLE_HOST: Final = "w2"
ALIASES: Final = ("x", "y")
STACK: Final = "st"
TARGET_PORTS: Final = (80, 81)
PROTOCOLS: Final = ("tcp", "udp")
SWARM_PORT: Final = 2377
"""A port that tasks may not reach on any host, unless a network has the option open-egress."""


class Inapplicable(Exception):
    """The manual refuses the action in this state, or does not define its result."""


def require(condition: object) -> None:
    if not condition:
        raise Inapplicable


class PortKey(NamedTuple):
    number: int
    protocol: str


PORT_KEYS: Final = tuple(PortKey(number, each) for number in (8080, 8081, 8082) for each in PROTOCOLS)


@dataclass(frozen=True)
class Setup:
    """The lab: one manager with its own worker and two more workers, or three of each."""

    managers: int = 1
    esp: bool = False
    emulated: bool = False
    """True in user-mode-linux, which lacks egress policy and IPv6 virtual IPs."""
    heartbeat_s: int = 5
    worker_count: int = 3
    soak: bool = False
    """True if hosts have adjustable clocks, w1 has a small disk, and two daemons are spared."""
    engine: bool = False
    """True if ENGINE_HOST has a Docker engine."""
    live_restore: bool = False
    router: bool = False
    """True for the layout home-router."""
    qemu: bool = False
    """True on a stock kernel in qemu, which is as slow as user-mode-linux, but lacks nothing."""
    unable: bool = False
    """True if UNABLE_HOST has no cgroups, and so cannot limit tasks."""
    previous: bool = False
    """True if all daemons begin on the previous release."""
    disks: bool = False
    """True if each host keeps its state on a disk of the lab, which can fail."""
    busy: int = 0
    """The conntrack entries of each worker's host. If it has any, its sandboxes do too, and make requests."""

    @property
    def behind_router(self) -> str:
        return self.workers[-1] if self.router else ""

    @property
    def has_fuse(self) -> bool:
        return not (self.emulated or self.qemu or self.soak)

    @property
    def slowness(self) -> float:
        """The factor for all time limits. A slow lab gets a longer heartbeat period than the default."""
        return self.heartbeat_s / 5

    @property
    def manager_hosts(self) -> list[str]:
        return [f"m{number + 1}" for number in range(self.managers)]

    @property
    def workers(self) -> list[str]:
        names = ["m1"] * (self.managers == 1) + [f"w{number + 1}" for number in range(self.worker_count)]
        return names[: self.worker_count]

    @property
    def remote_workers(self) -> list[str]:
        return [each for each in self.workers if each not in self.manager_hosts]

    def isolates_manager(self, silent: set[str]) -> bool:
        """Report whether a sole manager cannot tell these workers' silence from a fault of its own."""
        return self.managers == 1 and len(silent) > 1 and silent == set(self.remote_workers)

    @property
    def loses_events(self) -> bool:
        """True if the event log may overflow within a round, because a soak fills it."""
        return self.soak

    @property
    def spared(self) -> list[tuple[str, str]]:
        """The daemons that never end, so that their memory shows any growth over a whole soak."""
        return [(self.manager_hosts[-1], "manager"), (self.workers[-1], "worker")] if self.soak else []

    @property
    def hosts(self) -> list[str]:
        return sorted({*self.manager_hosts, *self.workers})


def host_address(host: str) -> str:
    return f"10.133.0.{'1' if host[0] == 'm' else '2'}{host[1]}"


def fixed_address(container: str, network: str) -> str:
    """Return an address outside the network's --ip-range."""
    return f"10.5{network[1]}.0.20{container[1]}"


@dataclass
class Network:
    ranges: list[str] = field(default_factory=list)
    """The CIDRs from which addresses come. Empty for an automatic subnet."""
    reserved: set[str] = field(default_factory=set)
    encrypted: bool = False
    internal: bool = False
    attachable: bool = False
    open_egress: bool = False
    policy: str = "off"
    allow_from: set[str] = field(default_factory=set)
    mtu: int = 0
    lanes: int = 0
    subnets: list[str] = field(default_factory=list)
    was_used: bool = False
    """True if the swarm may have assigned addresses from the ranges."""

    @property
    def has_ipv6(self) -> bool:
        return any(":" in each for each in self.ranges)


@dataclass(frozen=True)
class Port:
    target: int = 80
    host_mode: bool = False
    keeps_client: bool = False
    source: str = "any"
    host_ip: str = "any"


@dataclass
class Service:
    serial: int = 0
    """Distinguishes a service from an earlier one of the same name."""
    replicas: int | None = 1
    """None for a global service."""
    networks: dict[str, str] = field(default_factory=dict)
    """The alias on each network, or an empty string."""
    ports: dict[PortKey, Port] = field(default_factory=dict)
    allow_from: set[str] = field(default_factory=set)
    allow_to: set[str] = field(default_factory=set)
    egress_policy: str = "off"
    dnsrr: bool = False
    prefers_node: bool = False
    stack: str = ""
    constraint: str = ""
    is_limited: bool = False
    forced: int = 0
    files: str = ""
    """The name of the secret and of the config that the tasks have."""
    volume: str = ""
    """The name of the local volume at DATA_FOLDER."""
    store: str = ""
    """Instead of a volume: `sharedN` for a shared directory, and `bindN` or `filledN` for one of each host.

    A `bindN` is empty at first, and a `filledN` has a file on every host.
    """
    readonly: bool = False
    is_job: bool = False
    stateful_option: bool | None = None
    """False for an opt-out, and None without the option."""
    start_first: bool = False
    """True if the spec asks for that order; see `starts_first`."""
    parallelism: int = 1
    checks_port: bool = False
    """True if a health check keeps requests from a task that does not listen yet."""
    checks_often: bool = False
    """True if that check runs every second, and fails on demand."""
    revision: str = ""
    """The version of the program in a stack file."""
    restart_limit: int | None = None
    """The number of crashes after which a slot is still sure to restart."""
    fixed: dict[str, str] = field(default_factory=dict)
    """The network of each fixed address."""

    @property
    def may_fix_addresses(self) -> bool:
        return self.replicas in (0, 1) and not self.start_first

    @property
    def has_host_port(self) -> bool:
        return any(each.host_mode for each in self.ports.values())

    @property
    def is_single_writer(self) -> bool:
        """True for at most one replica that writes to any storage, and has not opted out."""
        writes = self.has_data and not (self.readonly or self.is_job)
        return writes and self.replicas in (0, 1) and self.stateful_option is not False

    @property
    def stateful(self) -> bool:
        """True if the service is stateful once no daemon is outdated; see `Model.is_stateful`."""
        return bool(self.stateful_option or (self.is_single_writer and self.volume))

    @property
    def keeps_directory(self) -> bool:
        """True if the slot stays with a directory of its host while it can run there."""
        return self.is_single_writer and bool(self.store) and not self.has_shared_store

    @property
    def needs_directory(self) -> bool:
        """True if the other hosts' directories are empty too, so that their workers reject the slot."""
        return self.keeps_directory and self.store.startswith("bind")

    @property
    def starts_first(self) -> bool:
        return self.start_first and not (self.stateful or self.keeps_directory)

    @property
    def is_pinned(self) -> bool:
        """True if each slot waits for the node that has its data."""
        return (self.stateful and bool(self.volume)) or self.needs_directory

    @property
    def has_data(self) -> bool:
        return bool(self.volume or self.store)

    @property
    def has_shared_store(self) -> bool:
        return self.store.startswith("shared")

    @property
    def has_volume_per_slot(self) -> bool:
        return SLOT in self.volume

    @property
    def joins_writer(self) -> bool:
        """True if the tasks go to the copy that another service uses."""
        return self.replicas is not None and (self.is_job or (self.readonly and self.replicas == 1))

    def volume_of(self, slot: str) -> str:
        return self.volume.replace(SLOT, slot)

    def waits_for_drained(self, *, force: bool) -> bool:
        """Report whether a slot waits for a drained node. A forced drain confirms no task's end."""
        return self.is_pinned or (force and self.stateful and self.replicas is not None)


@dataclass
class Container:
    serial: int
    host: str
    networks: dict[str, PortKey | None] = field(default_factory=dict)
    """The port that was published when joining each network."""
    fixed: dict[str, str] = field(default_factory=dict)
    """The address that it asked for on each network, if any."""

    @property
    def ports(self) -> dict[PortKey, Port]:
        return {key: Port(host_mode=True) for key in self.networks.values() if key}


class Copies(StrEnum):
    """How many copies a volume may have. Only the journal knows where they are."""

    ONE = "one"
    PER_SLOT = "one for each slot of its service"
    ANY = "any number"
    RETIRED = "removed, or with copies that no task has reported; no new service may mount it"


class EngineState(StrEnum):
    UP = "up"
    DOWN = "down"


class Kind(StrEnum):
    STOPPED = "stopped"
    RESTARTING = "stopped, with its sockets kept"
    PAUSED = "paused"
    OFF = "off"
    CUT = "cut"
    IMPAIRED = "impaired"
    GOSSIP_IMPAIRED = "gossip impaired"
    NARROWED = "narrowed"
    BLOCKED = "data path blocked"
    ESP_BLOCKED = "ESP blocked"
    FLUSHED = "flushed"
    DISK = "sick disk"


class Disk(StrEnum):
    """A disk's fault, in the word of `status`."""

    FULL = "full"
    READ_ONLY = "read-only"
    STALLED = "stalled"


@dataclass(frozen=True)
class Fault:
    kind: Kind
    host: str
    daemon: str = ""
    """`worker` or `manager` if the fault is a daemon's."""
    others: frozenset[str] = frozenset()
    """The hosts on the other side of a cut."""
    mtu: int = 0
    announced: bool = False
    """True if the leader is sure to know that the worker only restarts."""
    loss: float = 1.0
    delay_s: float = 0.0
    disk: Disk | None = None

    def separates(self, one: str, other: str) -> bool:
        return (self.host == one and other in self.others) or (self.host == other and one in self.others)


@dataclass
class Changes:
    """The changes since the last check, which may still be under way."""

    edited: set[str] = field(default_factory=set)
    """The services that got a new spec."""
    replaced: set[str] = field(default_factory=set)
    """The services that may lose any task, and the containers that have ended."""
    lost_tasks: Counter[str] = field(default_factory=Counter)
    """The number of tasks that each service loses by scaling down and by crashes."""
    restarted: Counter[tuple[str, str]] = field(default_factory=Counter)
    """The failures of each service on each host that the worker had to repair, and that lose no task."""
    drained: set[str] = field(default_factory=set)
    barred: set[tuple[str, str]] = field(default_factory=set)
    """Each service and host that it had to leave for a while, because of a constraint or a missed key."""
    evicted: set[str] = field(default_factory=set)
    """The workers that lost all their networks, by leaving the swarm or by a forced drain."""
    removed: set[str] = field(default_factory=set)
    """The workers that the operator gave up with `node rm`."""
    rejoined: set[str] = field(default_factory=set)
    relocated: set[str] = field(default_factory=set)
    """The services that the operator has sent away from their copy."""
    rebooted: set[str] = field(default_factory=set)
    shutdowns: dict[str, bool] = field(default_factory=dict)
    """The hosts that shut down in order, and whether the leader is sure to know that."""
    faults: set[Fault] = field(default_factory=set)
    """The faults at any time."""
    passing: list[Fault] = field(default_factory=list)
    """Those that began and ended within one line."""
    ports: set[PortKey] = field(default_factory=set)
    """The ports that were published at any time."""
    reached: set[tuple[str, str]] = field(default_factory=set)
    """Each worker and network on which it may have had a task at any time."""
    rotated: set[str] = field(default_factory=set)
    """The networks whose keys were told to rotate. An empty string stands for all keys."""
    faulty: set[str] = field(default_factory=set)
    """The workers that a fault of a worker or of a link may have kept from the managers."""
    restarting: bool = False
    """True if Docker's containers may be coming back by their restart policy."""
    engine_was_down: bool = False
    narrowed: bool = False
    """True if a worker's MTU was lowered, which the managers may believe for a while."""
    rotating_root: bool = False
    restores: int = 0
    fixed: dict[str, int] = field(default_factory=dict)
    """The addresses that were fixed at any time, each with the serial of its service."""
    held: str = ""
    """The host to whose tasks `connections hold` has connected."""
    full_table: str = ""
    """The host, or the service of the task, whose conntrack table is nearly full."""

    @property
    def emptied(self) -> set[str]:
        """The hosts whose tasks were all told to end, or ended with the host."""
        return self.drained | self.evicted | self.rebooted

    def spares(self, name: str) -> bool:
        """Report whether no command or crash can have moved the service's tasks."""
        touched = self.edited | {service for service, _ in self.barred}
        return not (name in touched or self.lost_tasks[name] or self.drained or self.evicted)


@dataclass
class Backup:
    model: Model
    stale: set[str] = field(default_factory=set)
    """The services whose spec or tasks have changed since."""


@dataclass
class Model:
    setup: Setup
    networks: dict[str, Network] = field(default_factory=dict)
    ingress: Network | None = None
    services: dict[str, Service] = field(default_factory=dict)
    previous: dict[str, Service] = field(default_factory=dict)
    """The spec to which each service rolls back, if timing cannot change that."""
    containers: dict[str, Container] = field(default_factory=dict)
    drained: dict[str, bool] = field(default_factory=dict)
    """The drained workers, and whether the drain was forced."""
    faults: list[Fault] = field(default_factory=list)
    changes: Changes = field(default_factory=Changes)
    serial: int = 0
    files: set[str] = field(default_factory=set)
    """The names that exist both as a secret and as a config."""
    wrong_clock: str = ""
    moved: dict[str, str] = field(default_factory=dict)
    """The hosts that have another address than at first."""
    engine: EngineState = EngineState.UP
    jobs: dict[str, Service] = field(default_factory=dict)
    finished: set[str] = field(default_factory=set)
    """The jobs whose tasks were told to complete."""
    crashes: Counter[int] = field(default_factory=Counter)
    """The crashes of each service, by its serial."""
    stack_file: tuple[str, ...] = ()
    """The arguments of the last `stack deploy`."""
    past_outages: int = 0
    """The faults of links and hosts in earlier rounds."""
    promoted: str = ""
    """The worker that is a manager for now."""
    is_locked: bool = False
    backup: Backup | None = None
    key_period_s: int = 12 * 3600
    upgraded: set[tuple[str, str]] = field(default_factory=set)
    volumes: dict[str, Copies] = field(default_factory=dict)
    """All volumes that were ever mounted. They outlive services and restores."""
    directories: set[str] = field(default_factory=set)
    """All stores that were ever mounted."""
    undecided: set[str] = field(default_factory=set)
    """The services that may wait for `volume choose`."""
    exhausted: set[str] = field(default_factory=set)
    """The services with a slot that their restart policy has given up. A plan must remove them."""

    @property
    def has_waiting_slots(self) -> bool:
        awaits_demotion = self.promoted and any(each.is_pinned for each in self.services.values())
        return bool(self.undecided or self.exhausted or awaits_demotion)

    @property
    def sick_disk(self) -> Fault | None:
        return next((each for each in self.faults if each.disk), None)

    @property
    def outdated(self) -> set[tuple[str, str]]:
        """Each host and daemon that runs the previous release."""
        if not self.setup.previous:
            return set()
        daemons = *product(self.setup.manager_hosts, ["manager"]), *product(self.setup.workers, ["worker"])
        return set(daemons) - self.upgraded

    @property
    def workloads(self) -> dict[str, Service]:
        return self.services | self.jobs

    def users(self, volume: str) -> dict[str, Service]:
        return {name: each for name, each in self.workloads.items() if each.volume == volume}

    def is_stateful(self, service: Service) -> bool:
        """Report whether the service is stateful now. Before cluster version 0.9, that takes the option."""
        return bool(service.stateful_option) if self.outdated else service.stateful

    def protects(self, service: Service) -> bool:
        """Report whether the rules for single writers apply to the service."""
        return service.is_single_writer and not self.outdated

    def surely_answers(self, host: str) -> bool:
        """Report whether the leader or another worker has reached the host throughout the round."""
        managers, faults = set(self.setup.manager_hosts), self.changes.faults
        if all(each.daemon for each in faults):
            return True
        has_witness = set(self.with_keys()) - self.changes.evicted - managers - {host}
        return bool(has_witness) and all(
            (each.host, each.daemon) == (host, "worker")
            or (each.kind is Kind.CUT and {each.host, *each.others} - managers == {host})
            for each in faults
        )

    def is_unreachable(self, host: str) -> bool:
        """Report whether no other host reaches this one now."""
        others = set(self.setup.hosts) - {host}
        is_cut_off = all(any(each.separates(host, other) for each in self.faults) for other in others)
        return is_cut_off or Fault(Kind.OFF, host) in self.faults

    def running_jobs(self) -> list[str]:
        return [each for each in self.jobs if each not in self.finished]

    def docker_containers(self) -> list[str]:
        return [each for each in self.containers if each in DOCKER_CONTAINERS]

    def cni_containers(self) -> list[str]:
        return [each for each in self.containers if each not in DOCKER_CONTAINERS]

    def address(self, host: str) -> str:
        return self.moved.get(host, host_address(host))

    def copy(self) -> Model:
        return pickle.loads(pickle.dumps(self))  # several times faster than deepcopy

    def next_serial(self) -> int:
        self.serial += 1
        return self.serial

    def publisher(self, key: PortKey) -> tuple[str, Port | None]:
        """Return the service or container that publishes a port, and the port's options."""
        for name, each in (self.services | self.containers).items():
            if key in each.ports:
                return name, each.ports[key]
        return "", None

    def holders(self) -> dict[str, str]:
        """Return the service of each fixed address."""
        return {address: name for name, each in self.services.items() for address in each.fixed}

    def with_keys(self) -> list[str]:
        """Return the workers that may be on networks: all but those that are drained by force."""
        return [each for each in self.setup.workers if not self.drained.get(each)]

    def eligible(self, service: Service) -> list[str]:
        """Return the workers that may run the service's tasks."""
        active = [each for each in self.setup.workers if each not in self.drained]
        if service.is_limited and self.setup.unable:
            active = [each for each in active if each != UNABLE_HOST]
        if not service.constraint:
            return active
        return [each for each in active if (each == service.constraint[-2:]) == ("==" in service.constraint)]

    def fits_elsewhere(self, service: Service, host: str) -> bool:
        """Report whether other workers can take over all replicas."""
        others = len(set(self.eligible(service)) - {host})
        return bool(service.replicas) and others >= (service.replicas if service.has_host_port else 1)

    def replaceable(self, host: str) -> list[str]:
        """Return the services whose tasks leave the host if it shuts down, or lacks their key."""
        stateless = ((name, e) for name, e in self.services.items() if not (e.has_data or e.stateful))
        return [name for name, each in stateless if self.fits_elsewhere(each, host)]

    def can_finish_encrypting(self, name: str) -> bool:
        """Report whether all faults are stopped workers that the leader knows to lack the network."""
        if not self.faults:
            return True
        if name not in self.networks or self.networks[name].attachable or self.changes.evicted:
            return False
        return self.setup.managers == 1 and all(  # a new leader knows only the workers that it has heard
            (each.kind is Kind.OFF or each.daemon == "worker")
            and each.host in self.setup.remote_workers
            and (each.host, name) not in self.changes.reached
            for each in self.changes.faults
        )

    def task_count(self, service: Service) -> int:
        return len(self.eligible(service)) if service.replicas is None else service.replicas

    def stopped_managers(self) -> set[str]:
        return {each.host for each in self.faults if (each.kind, each.daemon) == (Kind.STOPPED, "manager")}

    def serving_manager(self) -> str | None:
        """Return a manager that is sure to accept commands, or None."""
        managers = self.setup.manager_hosts
        faulty = {each.host for each in self.faults if each.daemon == "manager" or each.kind is Kind.OFF}
        faulty |= {each.host for each in self.faults if each.disk is Disk.STALLED}
        for each in self.faults if len(managers) > 1 else ():
            if each.kind in (Kind.IMPAIRED, Kind.NARROWED) or each.others & set(managers):
                faulty.add(each.host)
        sound = [each for each in managers if each not in faulty]
        # A manager that still reaches one peer may stay the leader, and the other cannot forward calls to it.
        cuts = [
            each for each in self.faults if each.host in managers and len(each.others & set(managers)) == 1
        ]
        connected = [each for each in sound if not any(each in cut.others for cut in cuts)]
        return connected[0] if connected and 2 * len(sound) > len(managers) else None

    def validate(self) -> None:
        """Raise Inapplicable unless the swarm accepts this state, and can run all of its tasks."""
        ports = [key for each in (self.services | self.containers).values() for key in each.ports]
        aliases = [pair for each in self.services.values() for pair in each.networks.items() if pair[1]]
        require(len(ports) == len(set(ports)) and len(aliases) == len(set(aliases)))
        self.changes.ports.update(ports)
        for fault in (each for each in self.faults if each.daemon != "manager"):
            self.changes.faulty |= {fault.host, *fault.others, *self.setup.workers * (fault.host[0] == "m")}
        self.changes.faults.update(self.faults)
        off = {each.host for each in self.faults if each.kind is Kind.OFF}
        require(
            off.isdisjoint(e.host for e in self.faults if e.daemon or e.kind in (Kind.NARROWED, Kind.FLUSHED))
        )
        for name, each in self.services.items():
            if each.restart_limit is not None and self.changes.narrowed:  # a rejected task uses an attempt
                require(self.changes.spares(name) and not self.changes.rebooted)
        for each in self.workloads.values():
            self.changes.reached.update(product(self.eligible(each), each.networks))
            require(not (each.stateful_option and each.start_first))
            require(not (each.stateful_option is False and self.outdated))  # 0.8.0 does not store it
            require(not (each.store and each.volume) and (self.setup.has_fuse or not each.has_shared_store))
            require(not (each.is_limited and each.replicas is None))  # one task could stay pending
            # Two slots may have their data on one node.
            require(not (each.is_pinned and each.has_host_port) or each.is_single_writer)
            in_mesh = any(not port.host_mode for port in each.ports.values())
            require(self.eligible(each) and set(each.networks) <= set(self.networks))
            require(not each.has_host_port or self.task_count(each) <= len(self.eligible(each)))
            require(not (each.dnsrr and (in_mesh or each.prefers_node)))
            require(all(rule[-2:] in each.networks for rule in each.allow_from if rule[-3:-1] == "@n"))
            if in_mesh and self.ingress is None:
                require(self.setup.esp)
                self.ingress = Network(encrypted=True)
        self._validate_addresses()

    def _validate_addresses(self) -> None:
        require(len(self.holders()) == sum(len(each.fixed) for each in self.services.values()))
        for each in (each for each in self.services.values() if each.fixed):
            require(each.may_fix_addresses)
            self.changes.fixed |= dict.fromkeys(each.fixed, each.serial)
        for name, network in self.networks.items():
            network.was_used |= any(name in e.networks for e in (self.workloads | self.containers).values())


@dataclass(frozen=True, eq=False)
class Endpoint:
    """A task, a container, or a process of a host."""

    id: str
    name: str
    owner: str
    """The service, ATTACHED for a container, or an empty string for a host's process."""
    host: str
    addresses: dict[str, list[str]]
    """The addresses on each network but ingress. A host has its own under the name of no network."""
    namespace: str = ""
    ingress_addresses: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.name[:8]}@{self.host}" if self.owner else self.name


@dataclass(frozen=True)
class Placement:
    """The choices that the manual leaves to the swarm: where tasks run, and which addresses they have."""

    endpoints: tuple[Endpoint, ...] = ()
    virtual_ips: dict[str, dict[str, list[str]]] = field(default_factory=dict)
    hosts: tuple[Endpoint, ...] = ()
    """The clients of published ports that are not on any network. The first one is OUTSIDE."""

    def of(self, name: str) -> tuple[Endpoint, ...]:
        """Return the tasks of a service, or the task or container of that name."""
        return tuple(each for each in self.endpoints if name in (each.owner, each.name))

    def ids(self) -> set[str]:
        return {each.id for each in (*self.endpoints, *self.hosts)}
