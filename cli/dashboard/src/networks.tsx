import { useMemo } from "preact/hooks";
import { FlowCounts } from "./flows";
import { step } from "./keys";
import { has } from "./search";
import { worst } from "./tunnels";
import type { Mesh, TunnelState, View } from "./view";

interface Props {
  view: View;
  query: string;
  chosen: string;
  choose: (id: string) => void;
}

const STATE_LABELS = {
  ok: "",
  changing: "key rotating",
  broken: "tunnels broken",
  unknown: "nodes not responding",
  clear: "not encrypted",
};

export function Networks({ view, query, chosen, choose }: Props) {
  const meshes = useMemo(() => new Map(view.meshes.map((mesh) => [mesh.network, mesh])), [view.meshes]);
  const found = view.networks.filter(({ name }) => has(name, query));
  const shown = found.length ? found : view.networks;
  return (
    <nav aria-label="Networks" onKeyDown={step}>
      <h2>
        Networks <small>{view.networks.length}</small>
      </h2>
      <ul>
        {shown.map(({ id, name, encrypted, subnets, tasks }) => {
          const mesh = meshes.get(id);
          const edges = view.graphs.find(({ network }) => network === id)?.edges ?? [];
          const state = encrypted ? stateOf(mesh) : "clear";
          return (
            <li key={id}>
              <button
                type="button"
                class={`item network ${state}`}
                aria-pressed={id === chosen}
                onClick={() => choose(id === chosen ? "" : id)}
              >
                <b>{name}</b>
                {mesh && mesh.epoch > 0 && <span class="epoch">epoch {mesh.epoch}</span>}
                <small>
                  {tasks} {tasks === 1 ? "task" : "tasks"} · {subnets.join(", ")}
                  {edges.length > 0 && <FlowCounts edges={edges} />}
                  {STATE_LABELS[state] && <em>{STATE_LABELS[state]}</em>}
                </small>
              </button>
            </li>
          );
        })}
      </ul>
      {!view.networks.length && <p class="none">None yet</p>}
    </nav>
  );
}

function stateOf(mesh?: Mesh): TunnelState {
  if (!mesh) return "ok";
  return worst([mesh.state, ...mesh.others.map(([, , , state]) => state)]);
}
