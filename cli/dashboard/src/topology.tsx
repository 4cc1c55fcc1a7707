import { useMemo } from "preact/hooks";
import { type Layout, layout, neighbour, type Place, RING, shortened } from "./layout";
import { has, nameOf } from "./search";
import { useSize } from "./size";
import { count, type Tunnel, brokenTunnels, tunnels, worst } from "./tunnels";
import type { Mesh, Network, Node, TunnelState, View } from "./view";

/** With more tunnels than this, only broken ones and those of the selected node are drawn. */
const ALL_LINES = 200;
/** With more tunnels than this, epoch labels are hidden. */
const ALL_EPOCHS = 40;
const MOST_BROKEN = 600;
/** Minimum height of a tile with a second line of text, in pixels. */
const ROOMY = 40;
/** The longest name that fits on a tile of the ring. */
const RING_NAME = 14;
const UNAVAILABLE = { active: "", pause: "paused", drain: "drained" };

interface Props {
  view: View;
  query: string;
  /** The selected network, service (by name) and node, if any. */
  network: string;
  service: string;
  chosen: string;
  choose: (id: string) => void;
}

export function Topology({ view, query, network, service, chosen, choose }: Props) {
  const [area, { width, height }] = useSize();
  const meshes = useMemo(
    () => view.meshes.filter((mesh) => !network || mesh.network === network),
    [view.meshes, network],
  );
  const on = network ? new Set(meshes.flatMap(({ nodes }) => nodes)) : undefined;
  const allWorkers = view.nodes.filter(({ role }) => role === "worker");
  // A small swarm keeps its layout. In a large one, only the selected network's nodes are shown.
  const workers = on && allWorkers.length > RING ? allWorkers.filter(({ id }) => on.has(id)) : allWorkers;
  const plan = useMemo(() => layout(workers.length, width, height), [workers.length, width, height]);
  const places = useMemo(
    () => new Map(workers.map(({ id }, i) => [id, plan.places[i]!])),
    [workers.map(({ id }) => id).join(), plan],
  );
  const all = plan.ring && count(meshes) <= ALL_LINES;
  const lines = useMemo(() => {
    if (all) return [...tunnels(meshes)];
    const own = chosen ? [...tunnels(meshes, chosen)] : [];
    return [...own, ...[...brokenTunnels(meshes)].slice(0, MOST_BROKEN)];
  }, [meshes, chosen, all]);
  const peers = chosen && !plan.ring ? peersOf(meshes, chosen) : undefined;
  const first = places.has(chosen) ? chosen : workers[0]?.id;
  const hostnames = workers.map(({ name }) => name);
  const names = plan.ring && hostnames.every(({ length }) => length <= RING_NAME) ? hostnames : shortened(hostnames);
  const dim = (node: Node) => {
    if (service) return !node.tasks.some((task) => task.service === service);
    return query ? !matches(node, query) : on !== undefined && !on.has(node.id);
  };
  return (
    <section class="topology" aria-label="Nodes">
      <Managers nodes={view.nodes} chosen={chosen} choose={choose} />
      <div ref={area} class={`workers ${plan.ring ? "ring" : "grid"}`} onKeyDown={(event) => step(event, plan)}>
        <svg width={width} height={plan.tall} aria-hidden="true">
          <Lines lines={lines} places={places} ring={plan.ring} chosen={chosen} networks={view.networks} />
        </svg>
        {workers.map((node, i) => (
          <Worker
            key={node.id}
            node={node}
            name={names[i]!}
            plan={plan}
            place={plan.places[i]!}
            tunnel={peers?.get(node.id)}
            pressed={node.id === chosen}
            tabStop={node.id === first}
            dim={node.id !== chosen && (dim(node) || (peers !== undefined && !peers.has(node.id)))}
            choose={choose}
          />
        ))}
        <div class="floor" style={{ height: `${plan.tall}px` }} />
      </div>
      {!workers.length && view.nodes.length > 0 && (
        <p class="none">{network ? "No tasks on this network" : "No workers yet"}</p>
      )}
      <Legend
        states={new Set(lines.map(({ state }) => state))}
        epoch={peers || (plan.ring && lines.length <= ALL_EPOCHS) ? lines.find(({ epoch }) => epoch > 0)?.epoch : undefined}
        hint={!all && !chosen && workers.length > 0}
      />
    </section>
  );
}

function Managers({ nodes, chosen, choose }: { nodes: Node[]; chosen: string; choose: (id: string) => void }) {
  return (
    <ul class="managers" aria-label="Managers">
      {nodes
        .filter(({ role }) => role === "manager")
        .map(({ id, name, state, leads }) => (
          <li key={id}>
            <button
              type="button"
              class={`node ${state}`}
              aria-pressed={id === chosen}
              data-node={name}
              onClick={() => choose(id === chosen ? "" : id)}
            >
              <b>{name}</b> <small>{state !== "ready" ? state : leads ? "leader" : "manager"}</small>
            </button>
          </li>
        ))}
    </ul>
  );
}

interface ItemProps {
  node: Node;
  name: string;
  plan: Layout;
  place: Place;
  tunnel: { epoch: number; state: TunnelState } | undefined;
  pressed: boolean;
  /** True for the one tile that Tab focuses. The arrow keys move to the others. */
  tabStop: boolean;
  dim: boolean;
  choose: (id: string) => void;
}

function Worker({ node, name, plan, place, tunnel, pressed, tabStop, dim, choose }: ItemProps) {
  const running = node.tasks.filter(({ state }) => state === "Running").length;
  const tasks = `${running} ${running === 1 ? "task" : "tasks"}`;
  const state = node.state === "ready" ? UNAVAILABLE[node.availability] : node.state;
  const style = {
    width: `${plan.width}px`,
    height: `${plan.height}px`,
    left: `${place.x - plan.width / 2}px`,
    top: `${place.y - plan.height / 2}px`,
  };
  return (
    <button
      type="button"
      class={`node ${node.state} ${node.availability} ${plan.height < ROOMY ? "low" : ""} ${dim ? "dim" : ""} ${tunnel ? `to-${tunnel.state}` : ""}`}
      style={style}
      tabIndex={tabStop ? 0 : -1}
      aria-pressed={pressed}
      aria-label={`${node.name}, ${state || "ready"}, ${tasks}`}
      title={`${node.name}: ${state || "ready"}, ${tasks}`}
      data-node={node.name}
      onClick={() => choose(pressed ? "" : node.id)}
    >
      <b>{name}</b>
      {plan.height >= ROOMY ? (
        <span class="tasks">{state ? (node.state === "ready" ? `${state}, ${tasks}` : state) : names(node, plan.width) || "no tasks"}</span>
      ) : (
        <small>{node.state !== "ready" ? "×" : running || "·"}</small>
      )}
      {tunnel && <i>{tunnel.epoch || "–"}</i>}
    </button>
  );
}

/** Return the names of a node's tasks, or their count if the names do not fit into `width`. */
function names({ tasks }: Node, width: number): string {
  const shown = tasks.map(nameOf).join("  ");
  return shown.length > width / 4 ? `${tasks.length} ${tasks.length === 1 ? "task" : "tasks"}` : shown;
}

function matches(node: Node, query: string): boolean {
  return has(node.name, query) || node.tasks.some((task) => has(nameOf(task), query));
}

/** Return the worst tunnel from the selected node to each of its peers. */
function peersOf(meshes: Mesh[], chosen: string): Map<string, { epoch: number; state: TunnelState }> {
  const found = new Map<string, { epoch: number; state: TunnelState }>();
  for (const { a, b, epoch, state } of tunnels(meshes, chosen)) {
    const peer = a === chosen ? b : a;
    const known = found.get(peer);
    if (!known || worst([state, known.state]) !== known.state) found.set(peer, { epoch, state });
  }
  return found;
}

interface LinesProps {
  lines: Tunnel[];
  places: ReadonlyMap<string, Place>;
  ring: boolean;
  chosen: string;
  networks: Network[];
}

/** One curve per tunnel. Tunnels between the same two nodes are drawn side by side. */
function Lines({ lines, places, ring, chosen, networks }: LinesProps) {
  const titles = new Map(networks.map(({ id, name }) => [id, name]));
  const beside = new Map<string, number>();
  const each = lines.flatMap((tunnel) => {
    const [from, to] = [places.get(tunnel.a), places.get(tunnel.b)];
    if (!from || !to) return [];
    const pair = `${tunnel.a} ${tunnel.b}`;
    const rank = beside.get(pair) ?? 0;
    beside.set(pair, rank + 1);
    return [{ tunnel, from, to, rank, pair }];
  });
  const epochs = ring && each.length <= ALL_EPOCHS;
  return (
    <>
      {each.map(({ tunnel, from, to, rank, pair }) => {
        const aside = ring ? (rank - (beside.get(pair)! - 1) / 2) * 34 : 0;
        const length = Math.hypot(to.x - from.x, to.y - from.y) || 1;
        const [nx, ny] = [(-(to.y - from.y) / length) * aside, ((to.x - from.x) / length) * aside];
        const middle = { x: (from.x + to.x) / 2 + nx, y: (from.y + to.y) / 2 + ny };
        const bend = { x: middle.x + nx, y: middle.y + ny };
        const faint = chosen && tunnel.a !== chosen && tunnel.b !== chosen;
        return (
          <g key={`${pair} ${tunnel.network}`} class={`tunnel ${tunnel.state} ${faint ? "faint" : ""}`}>
            <title>{`${titles.get(tunnel.network)}: ${tunnel.epoch ? `epoch ${tunnel.epoch}, ` : ""}${MEANING[tunnel.state]}`}</title>
            <path d={`M${from.x} ${from.y}Q${bend.x} ${bend.y} ${to.x} ${to.y}`} />
            {epochs && tunnel.epoch > 0 && (
              <g transform={`translate(${middle.x} ${middle.y})`}>
                <rect x={-4 - 4 * String(tunnel.epoch).length} y={-9} width={8 + 8 * String(tunnel.epoch).length} height={18} rx={9} />
                <text dy="0.35em">{tunnel.epoch}</text>
              </g>
            )}
          </g>
        );
      })}
    </>
  );
}

const MEANING: Record<TunnelState, string> = {
  ok: "encrypted",
  changing: "key rotating",
  broken: "broken",
  unknown: "node not responding",
  clear: "not encrypted",
};

/** The legend for the tunnel states that are visible. `epoch` is one of the visible epoch numbers. */
function Legend({ states, epoch, hint }: { states: ReadonlySet<TunnelState>; epoch: number | undefined; hint: boolean }) {
  return (
    <p class="legend">
      {Object.entries(MEANING).map(
        ([state, meaning]) =>
          states.has(state as TunnelState) && (
            <span key={state} class={`tunnel ${state}`}>
              <svg width="20" height="4" aria-hidden="true">
                <path d="M0 2h20" />
              </svg>
              {meaning}
            </span>
          ),
      )}
      {epoch && (
        <span>
          <span class="epoch">{epoch}</span> key epoch
        </span>
      )}
      {hint && <span>Select a node to see its tunnels.</span>}
      <span class="keys">
        <kbd>/</kbd> find <kbd>←↑↓→</kbd> move <kbd>Enter</kbd> select <kbd>Esc</kbd> back
      </span>
    </p>
  );
}

function step(event: KeyboardEvent & { currentTarget: HTMLElement }, plan: Layout) {
  const buttons = [...event.currentTarget.querySelectorAll("button")];
  const at = buttons.indexOf(document.activeElement as HTMLButtonElement);
  if (!event.key.startsWith("Arrow") || at < 0) return;
  event.preventDefault();
  buttons[neighbour(plan.places, at, event.key)]?.focus();
}
