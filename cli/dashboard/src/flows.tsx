import type { Edge, Graph } from "./view";

const ROW = 28;
const WIDTH = 320;
const LEFT = 104;
const RIGHT = WIDTH - LEFT;
const NAME_LENGTH = 14;
/** Vertical offsets, which keep the edges between one pair of services apart. */
const OFFSETS = { allowed: 0, denied: 6, "would-deny": -6 };

const describe = (edge: Edge) => `${edge.source} → ${edge.destination} ${edge.ports}: ${edge.verdict}`;

/** The service graph of a network, with clients on the left and servers on the right. */
export function Flows({ graph: { name, mode, edges, warnings } }: { graph: Graph }) {
  const sources = [...new Set(edges.map((edge) => edge.source))].sort();
  const destinations = [...new Set(edges.map((edge) => edge.destination))].sort();
  const height = ROW * Math.max(sources.length, destinations.length);
  const y = (column: string[], service: string) => ((column.indexOf(service) + 0.5) * height) / column.length;
  const labels = (column: string[], x: number, anchor: string) =>
    column.map((service) => (
      <text key={service} x={x} y={y(column, service)} text-anchor={anchor}>
        <title>{service}</title>
        {service.length > NAME_LENGTH ? `…${service.slice(1 - NAME_LENGTH)}` : service}
      </text>
    ));
  return (
    <section class="flows" aria-label={`Flows on ${name}`}>
      <h2>
        Flows on {name} <small>{mode}</small>
      </h2>
      {edges.length ? (
        <svg viewBox={`0 0 ${WIDTH} ${height}`} role="img" aria-label={edges.map(describe).join("; ")}>
          {edges.map((edge) => {
            const from = y(sources, edge.source) + OFFSETS[edge.verdict];
            const to = y(destinations, edge.destination) + OFFSETS[edge.verdict];
            return (
              <g key={describe(edge)} class={edge.verdict}>
                <title>{describe(edge)}</title>
                <path d={`M${LEFT} ${from}C${WIDTH / 2} ${from} ${WIDTH / 2} ${to} ${RIGHT - 6} ${to}`} />
                <polygon points={`${RIGHT},${to} ${RIGHT - 6},${to - 3} ${RIGHT - 6},${to + 3}`} />
              </g>
            );
          })}
          {labels(sources, LEFT - 6, "end")}
          {labels(destinations, RIGHT + 6, "start")}
        </svg>
      ) : (
        <p class="none">None yet</p>
      )}
      <ul>
        {edges.map((edge) => edge.verdict !== "allowed" && <li key={describe(edge)} class={edge.verdict}>{describe(edge)}</li>)}
        {warnings.map((warning) => <li key={warning} class="muted">{warning}</li>)}
      </ul>
    </section>
  );
}
