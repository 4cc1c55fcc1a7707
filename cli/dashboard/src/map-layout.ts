// Placement of the service map. Dagre assigns ranks, from callers to callees, and routes the arrows.

import { Graph, layout } from "@dagrejs/dagre";
import type { Place } from "./layout";

export interface Size {
  width: number;
  height: number;
}

export type Box = Place & Size;

/** An arrow between two cards, given by index, with the size of its label. */
type Link = Size & { from: number; to: number; denied: boolean };

/** Everything that the layout depends on. */
export interface Outline {
  cards: Size[];
  links: Link[];
  compact: boolean;
}

export interface Route {
  label: Box;
  /** SVG path data of the line and of its arrowhead. */
  line: string;
  head: string;
}

export interface Drawing extends Size {
  /** Callers are above their callees, instead of to their left. */
  downward: boolean;
  cards: Box[];
  routes: Route[];
}

const MARGIN = 12;
const GAPS = {
  usual: { ranksep: 88, nodesep: 80, edgesep: 36 },
  downward: { ranksep: 64, nodesep: 28, edgesep: 16 },
  compact: { ranksep: 56, nodesep: 12, edgesep: 6 },
};
const HEAD = 6;
/** Maximum distance between the arrows on one side of a card. */
const SPREAD = 10;

/** Lay out a map. Equal outlines give equal drawings. */
export function arrange({ cards, links, compact }: Outline, downward: boolean): Drawing {
  // The layout always runs along x. For a downward map, the axes are swapped before and after it.
  const size = ({ width, height }: Size) => (downward ? { width: height, height: width } : { width, height });
  const box = (each: Box) => ({ ...size(each), x: downward ? each.y : each.x, y: downward ? each.x : each.y });
  const point = (x: number, y: number) => (downward ? [y, x] : [x, y]).map((each) => each.toFixed(1)).join(" ");

  const graph = new Graph({ multigraph: true });
  const gaps = compact ? GAPS.compact : downward ? GAPS.downward : GAPS.usual;
  graph.setGraph({ rankdir: "LR", marginx: MARGIN, marginy: MARGIN, ...gaps });
  cards.forEach((card, i) => graph.setNode(String(i), size(card)));
  const backward = backwardLinks(links);
  const ids = links.map((link, i) => {
    const [v, w] = backward.has(link) ? [link.to, link.from] : [link.from, link.to];
    return { v: String(v), w: String(w), name: String(i) };
  });
  ids.forEach((id, i) => graph.setEdge(id, { ...size(links[i]!), labelpos: "c" }));
  layout(graph);

  const boxes = cards.map((_, i): Box => graph.node(String(i)));
  const edges = ids.map((id): Box & { points: Place[] } => graph.edge(id));
  const widths = new Map<number, number>();
  for (const { x, width } of [...boxes, ...edges]) widths.set(Math.round(x), Math.max(width, widths.get(Math.round(x)) ?? 0));
  const rankWidth = (x: number) => widths.get(Math.round(x)) ?? 0;
  if (!downward) for (const each of boxes) each.width = rankWidth(each.x);

  const bends = edges.map(({ points }, i) => (backward.has(links[i]!) ? points.toReversed() : points).slice(1, -1));
  const starts = links.map(({ from }, i) => ({ card: boxes[from]!, toward: bends[i]![0]! }));
  const ends = links.map(({ to }, i) => ({ card: boxes[to]!, toward: bends[i]!.at(-1)! }));
  const all = [...starts, ...ends];
  const routes = edges.map((edge, i) => {
    const [start, end] = [anchor(starts[i]!, all), anchor(ends[i]!, all)];
    const sign = Math.sign(end.x - start.x);
    let [line, at] = [`M${point(start.x, start.y)}`, start];
    const curveTo = (x: number, y: number) => {
      line += `C${point((at.x + x) / 2, at.y)} ${point((at.x + x) / 2, y)} ${point(x, y)}`;
    };
    // Lines cross each rank straight and bend only between ranks, so they never run behind a card or a label.
    for (const { x, y } of bends[i]!) {
      const half = (sign * rankWidth(x)) / 2;
      curveTo(x - half, y);
      at = { x: x + half, y };
      line += `L${point(at.x, y)}`;
    }
    const base = end.x - sign * HEAD;
    curveTo(base, end.y);
    return { label: box(edge), line, head: `M${point(end.x, end.y)}L${point(base, end.y - 3.5)}L${point(base, end.y + 3.5)}Z` };
  });
  return { ...size(graph.graph()), downward, cards: boxes.map(box), routes };
}

/**
 * Return the links that must point backward because they close a cycle: denied ones if possible, and otherwise those
 * that start furthest from the application's entry. Dagre's own choice can put a callback's sender first.
 */
function backwardLinks(links: Link[]): Set<Link> {
  const passing = links.filter(({ denied }) => !denied);
  const entries = passing.map(({ from }) => from).filter((card) => !passing.some(({ to }) => to === card));
  const order = [...reachable(entries, passing)];
  const depth = ({ from }: Link) => (order.includes(from) ? order.indexOf(from) : order.length);
  const [placed, backward] = [[] as Link[], new Set<Link>()];
  for (const link of links.toSorted((a, b) => Number(a.denied) - Number(b.denied) || depth(a) - depth(b))) {
    if (reachable([link.to], placed).has(link.from)) backward.add(link);
    else placed.push(link);
  }
  return backward;
}

/** Return the cards that `links` lead to from `starts`, nearest first. */
function reachable(starts: number[], links: Link[]): Set<number> {
  const found = new Set(starts);
  for (const card of found) for (const { from, to } of links) if (from === card) found.add(to);
  return found;
}

interface End {
  card: Box;
  toward: Place;
}

/** Return the point at which an arrow meets its card. The arrows on one side are spread out so that they do not cross. */
function anchor(end: End, all: End[]): Place {
  const { card } = end;
  const side = ({ toward }: End) => Math.sign(toward.x - card.x);
  const beside = all.filter((each) => each.card === card && side(each) === side(end)).sort((a, b) => a.toward.y - b.toward.y);
  const step = Math.min(SPREAD, (card.height - 8) / beside.length);
  return { x: card.x + (side(end) * card.width) / 2, y: card.y + (beside.indexOf(end) - (beside.length - 1) / 2) * step };
}
