// The data sent on the event stream. The fields are documented in swarmnet/cli/dashboard/view.py.

export type TunnelState = "ok" | "changing" | "broken" | "unknown" | "clear";

export interface Remark {
  subject: string;
  state: "ok" | "warning" | "problem";
  message: string;
  fix: string;
}

export interface Task {
  id: string;
  service: string;
  slot: number;
  state: string;
}

export interface TaskProblem {
  task: string;
  slot: number;
  node: string;
  state: string;
  ended: boolean;
  message: string;
  at: number;
}

export interface Service {
  id: string;
  name: string;
  mode: string;
  replicas: string;
  image: string;
  ports: string[];
  networks: string[];
  state: "ok" | "changing" | "warning" | "broken";
  crash: string;
  completed: boolean;
  update: string;
  hints: string[];
  problems: TaskProblem[];
  restarts: number[];
}

export interface Host {
  cpu: number | null;
  memory: number;
  memory_total: number;
  disk: number;
  disk_total: number;
}

export interface Node {
  id: string;
  name: string;
  role: "manager" | "worker";
  leads: boolean;
  state: "ready" | "down" | "unknown";
  why: string;
  availability: "active" | "pause" | "drain";
  address: string;
  tasks: Task[];
}

export interface Network {
  id: string;
  name: string;
  encrypted: boolean;
  subnets: string[];
  tasks: number;
}

export interface Mesh {
  network: string;
  nodes: string[];
  epoch: number;
  state: TunnelState;
  others: [number, number, number, TunnelState][];
}

export type Verdict = "allowed" | "denied" | "would-deny" | "unknown";

export interface Edge {
  source: string;
  destination: string;
  verdict: Verdict;
  ports: string;
  first_ports: string[];
  port_count: number;
  last_seen: number;
  allowed_since: boolean;
  egress: boolean;
}

export interface Graph {
  network: string;
  name: string;
  mode: string;
  edges: Edge[];
  warnings: string[];
}

export interface Rotation {
  id: string;
  name: string;
  epoch: number;
  coming: number;
  phase: "stable" | "prepare" | "switch" | "retire";
  reason: string;
  due_at: number;
  started_at: number;
  fenced_at: number;
  holders: number;
  waiting_for: string[];
}

export interface Member {
  id: string;
  name: string;
  state: string;
  seen_by: string;
  error: string;
}

export interface Manager {
  id: string;
  name: string;
  status: "leader" | "reachable" | "unreachable";
  lag: number | null;
}

export interface View {
  /** The seconds by which the server's clock is ahead of the browser's. */
  ahead: number;
  remarks: Remark[];
  services: Service[];
  nodes: Node[];
  /** Resource usage by node ID, for the nodes that reported it. */
  hosts: Partial<Record<string, Host>>;
  networks: Network[];
  meshes: Mesh[];
  graphs: Graph[];
  rotations: Rotation[];
  gossip: { workers: number; alive: number; others: Member[] };
  raft: { term: number; leader: string; applied: number; managers: Manager[] };
  gauges: { at: number[]; gauges: { name: string; grown: number[] }[] };
  freshness: { current_at: number; expires_at: number };
}

export const EMPTY_VIEW: View = {
  ahead: 0,
  remarks: [],
  services: [],
  nodes: [],
  hosts: {},
  networks: [],
  meshes: [],
  graphs: [],
  rotations: [],
  gossip: { workers: 0, alive: 0, others: [] },
  raft: { term: 0, leader: "", applied: 0, managers: [] },
  gauges: { at: [], gauges: [] },
  freshness: { current_at: 0, expires_at: 0 },
};
