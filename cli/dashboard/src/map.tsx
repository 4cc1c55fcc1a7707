import { useEffect, useMemo, useState } from "preact/hooks";
import { describe, Mark, VERDICTS } from "./flows";
import { neighbour } from "./layout";
import { arrange, type Box, type Outline, type Size } from "./map-layout";
import { marked } from "./remarks";
import { has } from "./search";
import { useSize } from "./size";
import type { Edge, Graph, Service, Verdict } from "./view";

/** With more cards than this, the map is compact and takes the side panel's room. */
const LARGE = 10;
/** Below this scale the text is hard to read, so the map scrolls instead. */
const MIN_SCALE = 0.85;
const MAX_SCALE = 1.15;
const LINE = /.{1,16}$|.{1,15}[-_.]|.{16}/g;
const LONGEST_NAME = 64;
const SELF = "self ";
const ROW = 16;

const NOT_SERVICES = new Map([
  ["@attached", "containers"],
  ["@unknown", "unidentified"],
]);

/** A service, or another source or destination of flows. */
interface Card {
  key: string;
  name: string;
  outside: boolean;
  /** The flows between the service's own tasks. */
  own: Edge[];
}

/** The flows from one card to another, with one edge for each verdict. */
interface Link {
  from: number;
  to: number;
  edges: Edge[];
}

/** Return the keys of an edge's cards. A DNS name may equal the name of a service. */
const keysOf = (edge: Edge) => [`in ${edge.source}`, `${edge.egress ? "out" : "in"} ${edge.destination}`] as const;

export const isLarge = ({ edges }: Graph) => new Set(edges.flatMap(keysOf)).size > LARGE;

/** Group the edges, in an order that does not depend on the server's. */
function group(edges: Edge[]): { cards: Card[]; links: Link[] } {
  const keys = [...new Set(edges.flatMap(keysOf))].sort();
  const cards = keys.map((key): Card => ({ key, name: key.slice(key.indexOf(" ") + 1), outside: key.startsWith("out"), own: [] }));
  const links = new Map<string, Link>();
  for (const edge of edges.toSorted((a, b) => a.verdict.localeCompare(b.verdict))) {
    const [from, to] = keysOf(edge).map((key) => keys.indexOf(key)) as [number, number];
    const link = links.get(`${from} ${to}`) ?? { from, to, edges: [] };
    (from === to ? cards[from]!.own : link.edges).push(edge);
    if (from !== to) links.set(`${from} ${to}`, link);
  }
  return { cards, links: [...links.values()].sort((a, b) => a.from - b.from || a.to - b.to) };
}

/** Return the lines of an edge's label: two ports at most, and the number of the others. A large map omits `/tcp`. */
function portLines({ first_ports, port_count }: Edge, large: boolean): string[] {
  const ports = first_ports.slice(0, 2).map((port) => (large ? port.replace("/tcp", "") : port));
  return ports.map((port, i) => (i === 1 && port_count > 2 ? `${port} +${port_count - 2}` : port));
}

/** Split a name into lines, after a word if possible. Only a DNS name can be so long that it loses its middle. */
function nameLines(name: string): string[] {
  const shown = name.length > LONGEST_NAME ? `${name.slice(0, LONGEST_NAME / 2)}…${name.slice(-LONGEST_NAME / 2)}` : name;
  return shown.match(LINE) ?? [];
}

const ruler = document.createElement("canvas").getContext("2d")!;

function textSize(lines: string[], font: string): Size {
  ruler.font = `${font} system-ui, sans-serif`;
  // The page's digits are all as wide as a zero, and the canvas's are not.
  const widths = lines.map((line) => ruler.measureText(line.replace(/\d/g, "0")).width);
  return { width: Math.ceil(Math.max(0, ...widths) * 1.03), height: ROW * lines.length };
}

function labelSize(edges: Edge[], large: boolean, prefix = ""): Size {
  const { width, height } = textSize(edges.flatMap((edge) => portLines(edge, large).map((line) => prefix + line)), "12px");
  return { width: width + 18, height };
}

function cardSize({ name, own }: Card, large: boolean): Size {
  const [text, self] = [textSize(nameLines(name), "600 13px"), labelSize(own, large, SELF)];
  return {
    width: Math.max(large ? 48 : 84, text.width, self.width) + (large ? 18 : 26),
    height: (large ? 14 : 40) + text.height + self.height,
  };
}

const fit = (drawing: Size, room: Size) => Math.min(room.width / drawing.width, room.height / drawing.height, MAX_SCALE);

interface Props {
  graph: Graph;
  services: Service[];
  query: string;
  /** The ID of the selected service, if any. */
  chosen: string;
  choose: (id: string) => void;
}

/** The services of a network and the flows between them, from callers to callees. */
export function ServiceMap({ graph, services, query, chosen, choose }: Props) {
  const [area, room] = useSize();
  const [pointed, point] = useState("");
  const [whole, showWhole] = useState(false);
  const { cards, links } = useMemo(() => group(graph.edges), [graph.edges]);
  const large = cards.length > LARGE;
  const outline: Outline = {
    cards: cards.map((card) => cardSize(card, large)),
    links: links.map(({ from, to, edges }) => ({
      from,
      to,
      denied: edges.every(({ verdict }) => verdict === "denied"),
      ...labelSize(edges, large),
    })),
    compact: large,
  };
  const [across, down] = useMemo(
    () => [arrange(outline, false), large ? undefined : arrange(outline, true)] as const,
    [JSON.stringify(outline)],
  );
  // A small map that is too wide, as on a phone, runs downward.
  const drawing = down && fit(across, room) < Math.min(MIN_SCALE, fit(down, room)) ? down : across;
  const fitting = fit(drawing, room);
  const scale = whole ? fitting : Math.max(fitting, MIN_SCALE);

  const named = new Map(services.map((service) => [service.name, service]));
  const serviceOf = ({ name, outside }: Card) => (outside ? undefined : named.get(name));
  const selected = cards.findIndex((card) => serviceOf(card)?.id === chosen);
  const hovered = cards.findIndex(({ key }) => key === pointed);
  const focus = hovered < 0 ? selected : hovered;
  const isFaint = ({ from, to }: Link) => focus >= 0 && from !== focus && to !== focus;
  const near = new Set([focus, ...links.flatMap((link) => (isFaint(link) ? [] : [link.from, link.to]))]);
  const drawn = new Set(cards.map(serviceOf));
  const idle = services.filter((service) => service.networks.includes(graph.network) && !drawn.has(service));

  const buttons = () => area.current?.querySelectorAll("button") ?? [];
  useEffect(() => {
    // Start at the first caller, because the corner of a large map may be empty.
    const along = drawing.cards.map(({ x, y }) => (drawing.downward ? y : x));
    reveal(buttons()[along.indexOf(Math.min(...along))], area.current);
  }, [room.width, whole]);
  useEffect(() => reveal(buttons()[selected], area.current), [chosen, room.width, whole]);
  const step = (event: KeyboardEvent) => {
    const at = [...buttons()].indexOf(document.activeElement as HTMLButtonElement);
    if (!event.key.startsWith("Arrow") || at < 0) return;
    event.preventDefault();
    buttons()[neighbour(drawing.cards, at, event.key)]?.focus();
  };

  return (
    <section class={`map ${large ? "large" : ""}`} aria-label={`Services on ${graph.name}`}>
      <div ref={area} class="canvas" onKeyDown={step} onPointerMove={drag}>
        <div class="extent" style={pixels({ width: Math.floor(drawing.width * scale), height: Math.floor(drawing.height * scale) })}>
          <div class="drawing" style={{ ...pixels(drawing), transform: `scale(${scale})` }}>
            <svg width={drawing.width} height={drawing.height} aria-hidden="true">
              {links.map((link, i) =>
                link.edges.map(({ verdict }, lane) => {
                  const aside = (lane - (link.edges.length - 1) / 2) * 7;
                  return (
                    <g
                      key={`${link.from} ${link.to} ${verdict}`}
                      class={`flow ${verdict} ${isFaint(link) ? "faint" : ""}`}
                      transform={drawing.downward ? `translate(${aside} 0)` : `translate(0 ${aside})`}
                    >
                      <path class="line" d={drawing.routes[i]!.line} />
                      <path class="head" d={drawing.routes[i]!.head} />
                    </g>
                  );
                }),
              )}
            </svg>
            {links.map((link, i) => (
              <div key={`${link.from} ${link.to}`} class={`ports ${isFaint(link) ? "faint" : ""}`} style={placed(drawing.routes[i]!.label)}>
                <Ports edges={link.edges} large={large} />
              </div>
            ))}
            {cards.map((card, i) => {
              const service = serviceOf(card);
              const kind = card.outside ? "outside" : (NOT_SERVICES.get(card.name) ?? "removed");
              const note = service ? `${service.replicas} tasks` : kind;
              const dim = focus < 0 ? !has(card.name, query) : !near.has(i);
              return (
                <button
                  key={card.key}
                  type="button"
                  class={`node card ${service?.state ?? "other"} ${dim ? "dim" : ""}`}
                  style={placed(drawing.cards[i]!)}
                  title={`${card.name}: ${note}`}
                  data-card={card.name}
                  aria-pressed={service && i === selected}
                  onClick={() => service && choose(i === selected ? "" : service.id)}
                  onPointerEnter={() => point(card.key)}
                  onPointerLeave={() => point("")}
                  onFocus={(event) => event.currentTarget.matches(":focus-visible") && point(card.key)}
                  onBlur={() => point("")}
                >
                  <b>{nameLines(card.name).join("\n")}</b>
                  {!large && <small>{note}</small>}
                  <Ports edges={card.own} large={large} prefix={SELF} />
                </button>
              );
            })}
          </div>
        </div>
      </div>
      {idle.length > 0 && <Idle services={idle} chosen={chosen} choose={choose} />}
      {graph.warnings.length > 0 && (
        <ul class="warnings">
          {graph.warnings.map((warning) => (
            <li key={warning}>{marked(warning)}</li>
          ))}
        </ul>
      )}
      <p class="legend">
        <Legend verdicts={new Set(graph.edges.map(({ verdict }) => verdict))} others={drawn.has(undefined)} />
        {large && <span>Plain numbers are TCP ports.</span>}
        {fitting < MIN_SCALE && (
          <button type="button" class="node fit" onClick={() => showWhole(!whole)}>
            {whole ? "Zoom in" : "Fit to window"}
          </button>
        )}
      </p>
    </section>
  );
}

const dated = (edge: Edge) =>
  `${describe(edge)}, last at ${new Date(edge.last_seen * 1000).toLocaleString()}${edge.allowed_since ? ", allowed since" : ""}`;

function Ports({ edges, large, prefix = "" }: { edges: Edge[]; large: boolean; prefix?: string }) {
  return (
    <>
      {edges.map((edge) => (
        <span key={edge.verdict} class={`flow ${edge.verdict}`} role="img" aria-label={describe(edge)} title={dated(edge)}>
          {portLines(edge, large).map((line) => (
            <span key={line}>
              <Mark verdict={edge.verdict} />
              {prefix + line}
            </span>
          ))}
        </span>
      ))}
    </>
  );
}

/** The network's services that have no flows. */
function Idle({ services, chosen, choose }: Pick<Props, "services" | "chosen" | "choose">) {
  return (
    <p class="idle">
      <small>No flows</small>
      {services
        .toSorted((a, b) => a.name.localeCompare(b.name))
        .map(({ id, name, state }) => (
          <button
            key={id}
            type="button"
            class={`node ${state}`}
            aria-pressed={id === chosen}
            onClick={() => choose(id === chosen ? "" : id)}
          >
            {name}
          </button>
        ))}
    </p>
  );
}

function Legend({ verdicts, others }: { verdicts: ReadonlySet<Verdict>; others: boolean }) {
  return (
    <>
      {(Object.keys(VERDICTS) as Verdict[]).map(
        (verdict) =>
          verdicts.has(verdict) && (
            <span key={verdict} class={`flow ${verdict}`}>
              <svg width="26" height="4" aria-hidden="true">
                <path class="line" d="M1 2h24" />
              </svg>
              <Mark verdict={verdict} />
              {VERDICTS[verdict]}
            </span>
          ),
      )}
      {others && (
        <span>
          <i class="node other" /> not a service
        </span>
      )}
    </>
  );
}

const pixels = ({ width, height }: Size) => ({ width: `${width}px`, height: `${height}px` });
const placed = (box: Box) => ({ ...pixels(box), left: `${box.x - box.width / 2}px`, top: `${box.y - box.height / 2}px` });

/** Scroll a card to the middle of `area`. Unlike `scrollIntoView`, this leaves the page where it is. */
function reveal(card: Element | undefined, area: Element | null) {
  if (!card || !area) return;
  const [inner, outer] = [card.getBoundingClientRect(), area.getBoundingClientRect()];
  area.scrollLeft += inner.x - outer.x + (inner.width - outer.width) / 2;
  area.scrollTop += inner.y - outer.y + (inner.height - outer.height) / 2;
}

/** Pan with the mouse. Touch screens scroll by themselves. */
function drag(event: PointerEvent & { currentTarget: HTMLElement }) {
  if (event.pointerType === "mouse" && event.buttons === 1 && (event.target as Element).closest(".extent")) {
    event.currentTarget.scrollBy(-event.movementX, -event.movementY);
  }
}
