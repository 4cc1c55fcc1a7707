import { useState } from "preact/hooks";
import { Log } from "./log";
import { firstFew } from "./rotations";
import { nameOf } from "./search";
import { tunnels } from "./tunnels";
import { Usage } from "./usage";
import type { Node, TunnelState, View } from "./view";

const STATE_LABELS: Record<TunnelState, string> = {
  ok: "encrypted",
  changing: "encrypted, key rotating",
  broken: "broken",
  unknown: "no response",
  clear: "not encrypted",
};

interface Props {
  node: Node;
  /** The ID of the task whose log is initially open. */
  task: string;
  view: View;
  close: () => void;
}

/** The detail pane of a node: its state, resource usage, tasks, and tunnels grouped by state. */
export function NodeDetails({ node, task, view, close }: Props) {
  const [log, read] = useState(task);
  const open = node.tasks.find(({ id }) => id === log);
  return (
    <section class="details" aria-label={node.name} tabIndex={-1}>
      <h2>
        <Close close={close} />
        {node.name}
        <small>
          {node.leads ? "leader" : node.role}
          {node.availability !== "active" && `, ${node.availability}`}
        </small>
      </h2>
      <p class={node.state === "ready" ? "muted" : "broken"}>
        {node.state === "ready" ? node.address : `${node.state}: ${node.why || "no heartbeat"}`}
      </p>
      <Usage host={view.hosts[node.id]} />
      {node.tasks.length > 0 && (
        <ul class="tasks" aria-label="Tasks">
          {node.tasks.map((each) => (
            <li key={each.id}>
              <button
                type="button"
                class={each.state === "Running" ? "" : "changing"}
                aria-pressed={each.id === log}
                onClick={() => read(each.id === log ? "" : each.id)}
              >
                {nameOf(each)}
                {each.state !== "Running" && <small>{each.state.toLowerCase()}</small>}
              </button>
            </li>
          ))}
        </ul>
      )}
      {open && <Log task={open.id} name={nameOf(open)} />}
      <Tunnels node={node} view={view} />
    </section>
  );
}

export function Close({ close }: { close: () => void }) {
  return (
    <button type="button" class="close" onClick={close} aria-label="Close" title="Esc">
      ×
    </button>
  );
}

function Tunnels({ node, view }: { node: Node; view: View }) {
  const order = new Map(view.nodes.map(({ id }, i) => [id, i]));
  const networks = new Map(view.networks.map(({ id, name }) => [id, name]));
  const alike = new Map<string, { network: string; epoch: number; state: TunnelState; peers: number[] }>();
  for (const { network, a, b, epoch, state } of tunnels(view.meshes, node.id)) {
    const key = `${network} ${epoch} ${state}`;
    const line = alike.get(key) ?? { network: networks.get(network) ?? network, epoch, state, peers: [] };
    line.peers.push(order.get(a === node.id ? b : a) ?? -1);
    alike.set(key, line);
  }
  const named = (peers: number[]) => peers.sort((a, b) => a - b).map((i) => view.nodes[i]?.name ?? "?");
  return (
    <table class="tunnels">
      <tbody>
        {[...alike.entries()].map(([key, { network, epoch, state, peers }]) => (
          <tr key={key} class={state}>
            <th scope="row">{network}</th>
            <td>{epoch > 0 && <span class="epoch">epoch {epoch}</span>}</td>
            <td>
              {STATE_LABELS[state]} <small title={named(peers).join(", ")}>to {firstFew(named(peers), 3)}</small>
            </td>
          </tr>
        ))}
      </tbody>
    </table>
  );
}
