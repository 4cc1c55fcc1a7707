import { useClock } from "./clock";
import { rough } from "./rotations";
import type { Edge, Graph, Verdict } from "./view";

export const VERDICTS: Record<Verdict, string> = {
  allowed: "allowed",
  "would-deny": "would be denied",
  denied: "denied",
  unknown: "unknown verdict",
};

const MARKS: Record<Verdict, string> = {
  allowed: "M1.5 5.5l2.5 2.5l4.5-6",
  "would-deny": "M5 1v4.5M5 8.5v.1",
  denied: "M2 2l6 6M8 2l-6 6",
  unknown: "M2 5h6",
};

export const describe = (edge: Edge) => `${edge.source} → ${edge.destination} ${edge.ports}: ${VERDICTS[edge.verdict]}`;

/** The symbol of a verdict, for readers who cannot tell the colours apart. */
export function Mark({ verdict }: { verdict: Verdict }) {
  return (
    <svg class="mark" viewBox="0 0 10 10" aria-hidden="true">
      <path d={MARKS[verdict]} />
    </svg>
  );
}

/** The number of flows of each verdict. */
export function FlowCounts({ edges }: { edges: Edge[] }) {
  return (
    <span class="counts">
      {(Object.keys(VERDICTS) as Verdict[]).map((verdict) => {
        const count = edges.reduce((sum, edge) => sum + (edge.verdict === verdict ? edge.port_count : 0), 0);
        return (
          count > 0 && (
            <span key={verdict} class={`flow ${verdict}`}>
              <Mark verdict={verdict} />
              {count} {VERDICTS[verdict]}
            </span>
          )
        );
      })}
    </span>
  );
}

/** The flows of the selected service as text. Without a service, the flows that no rule allowed, then or since. */
export function Flows({ graph, service, ahead }: { graph: Graph; service: string; ahead: number }) {
  const now = useClock(ahead);
  const edges = graph.edges.filter(({ source, destination, verdict, egress, allowed_since }) =>
    service ? source === service || (destination === service && !egress) : verdict !== "allowed" && !allowed_since,
  );
  const title = service ? `Flows of ${service}` : "Flows that no rule allowed";
  if (!edges.length) return null;
  return (
    <section class="flows" aria-label={title}>
      <h2>{title}</h2>
      <ul>
        {edges.map((edge) => (
          <li key={describe(edge)} class={`flow ${edge.verdict}`}>
            <Mark verdict={edge.verdict} />
            {describe(edge)}{" "}
            <small>
              {rough(now - edge.last_seen)} ago{edge.allowed_since && ", allowed since"}
            </small>
          </li>
        ))}
      </ul>
    </section>
  );
}
