const WIDTH = 3;
const HEIGHT = 20;

interface Props {
  /** The number of events in each time bucket. */
  sums: readonly number[];
  title?: string;
}

/** A sparkline with a bar for each non-empty bucket. */
export function Bars({ sums, title }: Props) {
  const most = Math.max(...sums);
  const bars = sums.map((sum, i) =>
    sum ? `M${(i + 0.5) * WIDTH} ${HEIGHT}v${-2 - (sum / most) * (HEIGHT - 3)}` : "",
  );
  const whole = WIDTH * sums.length;
  return (
    <svg class="sparkline" viewBox={`0 0 ${whole} ${HEIGHT}`} role={title ? "img" : undefined} aria-label={title} aria-hidden={!title}>
      {title && <title>{title}</title>}
      <path class="ground" d={`M0 ${HEIGHT - 0.5}h${whole}`} />
      <path d={bars.join("")} />
    </svg>
  );
}
