// Node placement: a ring with all tunnels drawn for a few nodes, or a grid of tiles for many.

export interface Place {
  x: number;
  y: number;
}

export interface Layout {
  ring: boolean;
  /** The centre of each node. `width` and `height` are those of one node. */
  places: Place[];
  width: number;
  height: number;
  /** The total height. */
  tall: number;
}

/** Maximum number of nodes in the ring layout. */
export const RING = 12;
const GAP = 5;
const TILE = { width: 52, height: 24, widest: 150, highest: 70 };

/** Card widths to try in the ring layout. The last is for phones. */
const CARDS = [156, 124, 100];

export function layout(count: number, width: number, height: number): Layout {
  const cards = count > RING ? [] : CARDS.slice(count > 6 ? 1 : 0);
  const rings = cards.map((card) => ring(count, width, height, { width: card, height: 68 }));
  return rings.find(isClear) ?? grid(count, width, height);
}

/** Report whether the layout has no overlapping cards. */
function isClear({ places, width, height }: Layout): boolean {
  return places.every((a, i) =>
    places.slice(i + 1).every((b) => Math.abs(a.x - b.x) > width + GAP || Math.abs(a.y - b.y) > height + GAP),
  );
}

function ring(count: number, width: number, height: number, card: { width: number; height: number }): Layout {
  const tall = Math.max(height, 320);
  const across = Math.min((width - card.width) / 2 - 8, 330);
  const down = Math.min((tall - card.height) / 2 - 8, 250);
  const places = Array.from({ length: count }, (_, i) => {
    if (count === 1) return { x: width / 2, y: tall / 2 };
    const angle = (2 * Math.PI * i) / count - Math.PI / 2 + (count === 2 ? Math.PI / 2 : 0);
    return { x: width / 2 + across * Math.cos(angle), y: tall / 2 + down * Math.sin(angle) };
  });
  // Centre vertically: a ring with an odd number of nodes extends further up than down.
  const heights = places.map(({ y }) => y);
  const low = tall / 2 - (Math.min(...heights) + Math.max(...heights)) / 2;
  return { ring: true, places: places.map(({ x, y }) => ({ x, y: y + low })), ...card, tall };
}

/** Lay out the largest tiles that fit. At the minimum readable size, the page grows instead. */
function grid(count: number, width: number, height: number): Layout {
  let columns = 1;
  const size = () => {
    const rows = Math.ceil(count / columns);
    return { width: (width + GAP) / columns - GAP, height: Math.min((height + GAP) / rows - GAP, TILE.highest), rows };
  };
  const most = Math.max(1, Math.floor((width + GAP) / (TILE.width + GAP)));
  while (columns < most && (size().width > TILE.widest || size().height < TILE.height)) columns++;
  const tile = { width: Math.floor(size().width), height: Math.floor(Math.max(size().height, TILE.height)) };
  const places = Array.from({ length: count }, (_, i) => ({
    x: (i % columns) * (tile.width + GAP) + tile.width / 2,
    y: Math.floor(i / columns) * (tile.height + GAP) + tile.height / 2,
  }));
  return { ring: false, places, ...tile, tall: size().rows * (tile.height + GAP) - GAP };
}

/** Return the index of the nearest node in the direction of an arrow key, or `from` if there is none. */
export function neighbour(places: readonly Place[], from: number, key: string): number {
  const direction = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1] }[key];
  const start = places[from];
  if (!direction || !start) return from;
  const [dx, dy] = direction as [number, number];
  let found = from;
  let least = Infinity;
  places.forEach(({ x, y }, i) => {
    const along = (x - start.x) * dx + (y - start.y) * dy;
    const aside = Math.abs((x - start.x) * dy) + Math.abs((y - start.y) * dx);
    if (along > 1 && along + 3 * aside < least) [found, least] = [i, along + 3 * aside];
  });
  return found;
}

/** Strip the common prefix and suffix from names, for small tiles: `ip-10-0-3-217.fleet` becomes `3-217`. */
export function shortened(names: readonly string[]): string[] {
  const [first = ""] = names;
  if (Math.max(0, ...names.map((name) => name.length)) <= 6) return [...names];
  const words = first.split(/(?<=[-.])|(?=[-.])/);
  let [start, end] = ["", ""];
  while (words.length && names.every((name) => name.startsWith(start + words[0]))) start += words.shift();
  while (words.length && names.every((name) => name.endsWith(words.at(-1) + end))) end = words.pop() + end;
  return names.map((name) => name.slice(start.length, name.length - end.length) || name);
}
