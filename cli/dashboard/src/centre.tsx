import type { ComponentChildren } from "preact";
import { useEffect, useRef } from "preact/hooks";
import type { Graph, Network } from "./view";

interface Props {
  network: Network | undefined;
  graph: Graph | undefined;
  showsNodes: boolean;
  showNodes: (nodes: boolean) => void;
  children: ComponentChildren;
}

/** The middle column. For a selected network, it has a title and a switch between services and nodes. */
export function Centre({ network, graph, showsNodes, showNodes, children }: Props) {
  const column = useRef<HTMLDivElement>(null);
  useEffect(() => {
    // In a narrow window the column is below the lists. Stay at the search field while the user types.
    if (network && !(document.activeElement instanceof HTMLInputElement)) column.current?.scrollIntoView({ block: "nearest" });
  }, [network?.id]);
  return (
    <div ref={column} class={`centre ${network ? "selected" : ""}`}>
      {network && (
        <div class="title">
          <h2>
            {network.name}{" "}
            <small>
              {network.encrypted ? "encrypted" : "not encrypted"} · policy {graph?.mode ?? "off"}
            </small>
          </h2>
          {graph?.edges.length ? (
            <div class="switch" role="group" aria-label="View">
              <button type="button" aria-pressed={!showsNodes} onClick={() => showNodes(false)}>
                Services
              </button>
              <button type="button" aria-pressed={showsNodes} onClick={() => showNodes(true)}>
                Nodes
              </button>
            </div>
          ) : graph ? (
            <small>No flows recorded yet</small>
          ) : (
            <small>
              To record flows: <code>swarmnet network update --policy learn {network.name}</code>
            </small>
          )}
        </div>
      )}
      {children}
    </div>
  );
}
